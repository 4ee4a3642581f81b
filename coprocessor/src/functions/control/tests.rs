//! Checks the functions that evaluate operands lazily, including AND, OR and IN, against a row-by-row model.

use base::Prng;

use super::Sig;
use crate::column::{Column, Value};
use crate::expr::{Call, Expr, Input};
use crate::functions::testing::{call, context, field, int, null, string};
use crate::types::{Duration, FieldType, SqlType};
use crate::{Error, functions};

const COLUMNS: usize = 4;
const ROWS: usize = 20;

enum Tree {
    /// A column that counts its reads as warnings.
    Column(usize),
    Constant(Option<i64>),
    Call(Sig, Vec<Tree>),
}

fn random_value(prng: &mut Prng) -> Option<i64> {
    prng.below(4).checked_sub(1).map(|value| value as i64)
}

fn function(sig: Sig, args: Vec<Expr>) -> Expr {
    functions::build(sig as i32, Call::new(field(SqlType::LongLong), args)).expect("a valid call")
}

impl Tree {
    fn random(prng: &mut Prng, depth: u64) -> Tree {
        let (sig, count) = match prng.below(if depth == 0 { 2 } else { 9 }) {
            0 => return Tree::Column(prng.below(COLUMNS as u64) as usize),
            1 => return Tree::Constant(random_value(prng)),
            2 => (Sig::LogicalAnd, 2),
            3 => (Sig::LogicalOr, 2),
            4 => (Sig::IfInt, 3),
            5 => (Sig::IfNullInt, 2),
            6 => (Sig::CoalesceInt, 1 + prng.below(4)),
            7 => (Sig::CaseWhenInt, 2 + prng.below(4)),
            _ => (Sig::InInt, 2 + prng.below(3)),
        };
        Tree::Call(sig, (0..count).map(|_| Tree::random(prng, depth - 1)).collect())
    }

    fn build(&self) -> Expr {
        let field = field(SqlType::LongLong);
        match self {
            Tree::Column(position) => Call::new(field.clone(), vec![Expr::column(*position, field)])
                .unary_nullable::<i64, i64>(|cx, value| {
                    cx.warn(Error::plan("read"));
                    Ok(value)
                })
                .expect("a valid call"),
            Tree::Constant(value) => Expr::constant(value.map_or(Value::Null, Value::Int), field),
            Tree::Call(sig, args) => function(*sig, args.iter().map(Tree::build).collect()),
        }
    }

    fn eval(&self, row: &[Option<i64>], reads: &mut u64) -> Option<i64> {
        let (sig, args) = match self {
            Tree::Column(position) => {
                *reads += 1;
                return row[*position];
            }
            Tree::Constant(value) => return *value,
            Tree::Call(sig, args) => (*sig, args),
        };
        let mut eval = |tree: &Tree| tree.eval(row, reads);
        match sig {
            Sig::LogicalAnd => any(args.iter().map(|arg| eval(arg).map(|value| value == 0))).map(|found| 1 - found),
            Sig::LogicalOr => any(args.iter().map(|arg| eval(arg).map(|value| value != 0))),
            Sig::IfNullInt | Sig::CoalesceInt => args.iter().find_map(eval),
            Sig::InInt => {
                let needle = eval(&args[0])?;
                let (constants, others): (Vec<_>, Vec<_>) =
                    args[1..].iter().partition(|arg| matches!(arg, Tree::Constant(_)));
                any(constants.into_iter().chain(others).map(|item| eval(item).map(|item| item == needle)))
            }
            _ => {
                let branch = args.chunks(2).find(|branch| branch.len() == 1 || eval(&branch[0]).unwrap_or(0) != 0)?;
                eval(branch.last()?)
            }
        }
    }
}

/// SQL's OR, which stops at the first true value.
fn any(values: impl Iterator<Item = Option<bool>>) -> Option<i64> {
    let mut result = Some(0);
    for value in values {
        match value {
            Some(true) => return Some(1),
            Some(false) => {}
            None => result = None,
        }
    }
    result
}

#[test]
fn operands_are_evaluated_only_for_the_rows_that_need_them() {
    for seed in 0..1000 {
        let (mut prng, mut cx, mut reads) = (Prng::new(seed), context(), 0);
        let tree = Tree::random(&mut prng, 4);
        let rows = [(); ROWS].map(|()| [(); COLUMNS].map(|()| random_value(&mut prng)));
        let columns: Vec<_> =
            (0..COLUMNS).map(|column| Some(Column::Int(rows.map(|row| row[column]).into()))).collect();
        let expr = tree.build();
        let results = expr.eval(&mut cx, Input::new(&columns, ROWS)).expect("no error");
        let results: Vec<_> = (0..ROWS).map(results.reader::<i64>()).collect();
        assert_eq!(results, rows.map(|row| tree.eval(&row, &mut reads)), "seed {seed}");
        assert_eq!(cx.warning_count(), reads, "seed {seed}");
    }
}

#[test]
fn other_types_and_argument_counts() {
    let second = || (field(SqlType::Duration), Value::Duration(Duration::new(1_000_000_000, 0).expect("in range")));
    let cases = [
        (Sig::IfString, vec![null(), string("a"), string("")], ""),
        (Sig::CaseWhenString, vec![int(0), string("a"), int(2), string("b"), string("c")], "b"),
        (Sig::CoalesceDuration, vec![null(), second()], "00:00:01.00"),
        (Sig::IfNullDuration, vec![null(), second()], "00:00:01"),
        (Sig::CaseWhenInt, vec![], "plan error: CaseWhenInt: expected 1 arguments, got 0"),
        (Sig::CoalesceInt, vec![], "plan error: CoalesceInt: expected 1 arguments, got 0"),
    ];
    for (sig, args, expected) in cases {
        assert_eq!(call(sig, FieldType { decimal: 2, ..field(SqlType::Duration) }, &args), expected, "{sig:?}");
    }
}
