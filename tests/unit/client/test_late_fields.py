"""Objects that load their fields or items late are stored completely, or are refused."""

import json
import re
from collections.abc import Callable, Iterator
from dataclasses import make_dataclass
from datetime import date
from typing import Any

import pytest
from pydantic import BaseModel, RootModel, create_model
from sqlmodel import Field, Session, SQLModel, create_engine

from kvcore.client import Client
from kvcore.errors import RequestError
from tests.support.fake_node import FakeNode

TEA = {"id": 1, "name": "tea", "added": None}


class Product(SQLModel, table=True):
    """A row, which forgets its fields at each commit."""

    id: int | None = Field(default=None, primary_key=True)
    name: str
    added: date | None = None


class Remote(BaseModel):
    """A model that loads its field at every access."""

    name: str = ""

    def __getattr__(self, name: str) -> Any:
        return "tea" if name == "name" else object.__getattribute__(self, name)


class LateDict(dict[str, int]):
    """A dict whose storage stays empty."""

    def items(self) -> Any:
        return {"tea": 1}.items()


class LateList(list[int]):
    """A list whose storage stays empty."""

    def __iter__(self) -> Iterator[int]:
        return iter([1])


@pytest.fixture
def session() -> Iterator[Session]:
    """Provide a session of an empty database."""
    engine = create_engine("sqlite://")
    SQLModel.metadata.create_all(engine)
    with Session(engine) as session:
        yield session
    engine.dispose()


def commit(session: Session, row: Product) -> Product:
    """Save a row."""
    session.add(row)
    session.commit()
    return row


@pytest.mark.parametrize(
    ("wrap", "expected"),
    [
        (lambda row: row, TEA),
        (lambda row: {"rows": [row]}, {"rows": [TEA]}),
        (lambda row: RootModel[list[Product]]([row]), [TEA]),
        (make_dataclass("Offer", [("row", Product)]), {"row": TEA}),
    ],
)
def test_a_row_is_loaded(node: FakeNode, session: Session, wrap: Callable[[Product], object], expected: object) -> None:
    """This holds at any depth."""
    Client("http://node").put("k", wrap(commit(session, Product(name="tea"))))
    assert json.loads(node.last_request.content) == expected


def test_a_row_that_would_not_come_back_is_refused(node: FakeNode, session: Session) -> None:
    """Its class would read a date as a string, or its session has ended."""
    row = commit(session, Product(name="tea", added=date.min))
    with pytest.raises(RequestError, match=r"from date to str\. Copy its columns"):
        Client("http://node").put("k", row)

    session.commit()
    session.close()
    with pytest.raises(RequestError, match=r"`session.refresh\(row\)`"):
        Client("http://node").put("k", row)
    assert not node.requests

    session.add(row)
    session.refresh(row)
    copy = create_model("Copy", added=(date, ...)).model_validate(row, from_attributes=True)
    Client("http://node").put("k", copy)
    assert json.loads(node.last_request.content) == {"added": "0001-01-01"}


def test_what_an_encoder_cannot_see_is_refused(node: FakeNode) -> None:
    """Each of these values would be stored as an empty one."""
    model = Remote()
    vars(model).clear()

    for value in (model, LateDict(), [LateList()]):
        with pytest.raises(RequestError, match="Pass a copy"):
            Client("http://node").put("k", value)
    assert not node.requests


@pytest.mark.parametrize(
    ("value", "code", "expected"), [(LateDict(), "dict(value.items())", {"tea": 1}), (LateList(), "list(value)", [1])]
)
def test_the_suggested_copy_is_stored(node: FakeNode, value: object, code: str, expected: object) -> None:
    """The copy has the items."""
    with pytest.raises(RequestError, match=re.escape(f"`{code}`")):
        Client("http://node").put("k", value)

    Client("http://node").put("k", eval(code, {"value": value}))  # noqa: S307 - the code is the subject of the test
    assert json.loads(node.last_request.content) == expected
