"""An expression to test, and the ways to generate many."""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from .values import TYPES

SLOTS = "abc"


@dataclass(frozen=True)
class Case:
    """`template` has the slots {a}, {b} and {c}. An operand is a key of `TYPES`, for a column, or else a constant."""

    template: str
    operands: tuple[str, ...]
    settings: str = ""
    """Assignments of session variables."""
    ulps: int = 0
    """The units in the last place by which a floating-point result may differ."""
    is_write: bool = False
    """Evaluated in a statement that writes, where many warnings are errors."""
    is_vectorized: bool = False
    """Must agree with TiDB's vectorised evaluator, which is the default one. Otherwise either evaluator will do."""

    def columns(self) -> list[tuple[int, str]]:
        """The slot's number and the type of each operand that is a column."""
        return [(slot, operand) for slot, operand in enumerate(self.operands) if operand in TYPES]

    def sql(self) -> str:
        names = {
            slot: f"{slot}_{name}" if name in TYPES else name for slot, name in zip(SLOTS, self.operands, strict=False)
        }
        return self.template.format(**names)


def crossed(templates: Iterable[str], *operands: Sequence[str]) -> Iterator[Case]:
    """Each template with each combination of operands."""
    for template, combination in itertools.product(templates, itertools.product(*operands)):
        yield Case(template, combination)


def alike(templates: Iterable[str], types: Sequence[str]) -> Iterator[Case]:
    """Each template with columns of one type in all its slots."""
    for template, name in itertools.product(templates, types):
        yield Case(template, tuple(name for slot in SLOTS if f"{{{slot}}}" in template))


def calls(functions: str, arguments: str = "{a}") -> list[str]:
    return [f"{function}({arguments})" for function in functions.split()]


def infix(operators: str) -> list[str]:
    return [f"{{a}} {operator} {{b}}" for operator in operators.split()]


def under(settings: Sequence[str], cases: Iterable[Case]) -> Iterator[Case]:
    return (replace(case, settings=setting) for case in cases for setting in settings)


def approximate(cases: Iterable[Case], ulps: int = 4) -> Iterator[Case]:
    return (replace(case, ulps=ulps) for case in cases)
