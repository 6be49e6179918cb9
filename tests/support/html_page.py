"""Parses an HTML page into elements with attributes and text, using the standard library."""

import re
from dataclasses import dataclass, field
from html.parser import HTMLParser

VOID = {"meta", "link", "img", "input", "rect", "line", "wbr"}


@dataclass(slots=True)
class Element:
    """An HTML element.

    Attributes:
        tag: the tag name.
        attributes: the attribute values, by name.
        parts: the text fragments inside the element. `text` joins them into one line.
        closed: whether the end tag was found.
    """

    tag: str
    attributes: dict[str, str]
    parts: list[str] = field(default_factory=list)
    closed: bool = False

    @property
    def text(self) -> str:
        return " ".join("".join(self.parts).split())

    @property
    def classes(self) -> set[str]:
        return set(self.attributes.get("class", "").split())


@dataclass
class Page(HTMLParser):
    """A parsed page. `errors` lists the tags that are not balanced."""

    source: str
    elements: list[Element] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        super().__init__(convert_charrefs=True)
        self._open: list[Element] = []
        self.feed(self.source)
        self.close()
        self.errors += [f"<{element.tag}> is not closed" for element in self._open]

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        element = Element(tag, {name: value or "" for name, value in attrs})
        self.elements.append(element)
        if tag not in VOID:
            self._open.append(element)
        for ancestor in self._open:
            ancestor.parts.append(" ")

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append(Element(tag, {name: value or "" for name, value in attrs}))

    def handle_endtag(self, tag: str) -> None:
        if not self._open or self._open[-1].tag != tag:
            self.errors.append(f"</{tag}> closes nothing that is open")
            return
        self._open.pop().closed = True

    def handle_data(self, data: str) -> None:
        for element in self._open:
            element.parts.append(data)

    def all(self, tag: str, name: str = "") -> list[Element]:
        """Return all elements with the tag and, if `name` is given, with that class."""
        return [e for e in self.elements if e.tag == tag and (not name or name in e.classes)]

    def one(self, tag: str, name: str = "") -> Element:
        """Return the only element that `all` finds."""
        (element,) = self.all(tag, name)
        return element


def parse_spenders(source: str) -> dict[str, Page]:
    """Return the targets' rows of the status page's spending panel, by name."""
    rows = map(Page, re.findall(r'<li class="spender">.*?</li>', source, re.DOTALL))
    return {link.text: row for row in rows for link in row.all("a", "name")}
