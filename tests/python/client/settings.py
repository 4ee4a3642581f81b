"""Changes the settings of a running node through its status port."""

import json
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from .cluster import CALL_SECONDS, Store


def send(status: str, line: str, body: object = None) -> tuple[int, str]:
    """The status and the text of the response to a request such as `POST /config`."""
    method, path = line.split()
    request = urllib.request.Request(status + path, None if body is None else json.dumps(body).encode(), method=method)
    try:
        with urllib.request.urlopen(request, timeout=CALL_SECONDS) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def change(store: Store, values: Mapping[str, object]) -> None:
    code, text = send(store.status, "POST /config", values)
    assert code == 200, text


@contextmanager
def changed(store: Store, values: Mapping[str, object]) -> Iterator[None]:
    """Settings that apply within the block."""
    change(store, values)
    try:
        yield
    finally:
        change(store, dict.fromkeys(values))
