"""Writes the tables of what the program has, all reasons, and the schema of the audit trail: ``make docs``.

The text of a row stands in the code, beside what it explains. Above each table its page has a line such as
``<!-- table: reasons from superseded -->``: the rows begin with that one, or else with the first, and end
where the page's next table of the kind begins.

The function that makes a ``--json`` document explains its fields in its docstring, below a line such as
``Fields of status:``. A name such as ``{RetirementStage}`` is replaced by all words of that kind.
"""

from __future__ import annotations

import ast
import inspect
import json
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, Union, get_args, get_origin

import yaml
from pydantic import Field, TypeAdapter
from pydantic.fields import FieldInfo
from pydantic.json_schema import GenerateJsonSchema

from rotator.adapters.audit.schema import event_models
from rotator.config.errors import iter_table_models
from rotator.config.load import TABLE_MODELS, TopLevelTable
from rotator.config.schema import ConfigTable, ListenAddress, SecretSource
from rotator.core.keys.owner import KeyRole
from rotator.core.ledger.history import HistoryEntryKind
from rotator.core.model.actions import Action
from rotator.core.model.outcome import ResultCode
from rotator.core.reasons import ATTENTION_STATES, Reason, TargetState
from rotator.core.rules.drain import RetirementStage
from rotator.core.scheduling.durations import format_duration
from rotator.core.target import SafetyThreshold
from rotator.events import EVENT_TYPES
from rotator.web.metrics import METRIC_DEFINITIONS

DOCS = Path(__file__).parent
ROOT = DOCS.parent
TABLE = re.compile(
    r"^(<!-- table: (\w+)(?: of (.+?))?(?: from (\S+))? -->\n)(?:\|.*\n)*", re.MULTILINE
)
FIELDS = re.compile(r'Fields of ([^:\n]+):\n(.*?)\s*"""', re.DOTALL)

Row = tuple[str, ...]


def reasons() -> Iterator[Row]:
    yield "code", "meaning"
    yield from ((f"`{each}`", each.meaning) for each in Reason if each.state in ATTENTION_STATES)


def metrics() -> Iterator[Row]:
    yield "metric", "labels", "meaning"
    for each in METRIC_DEFINITIONS:
        yield f"`{each.name}`", " ".join(f"`{label}`" for label in each.labels), each.help_text


def settings() -> Iterator[Row]:
    yield "key", "default", "meaning"
    defaults: dict[str, list[str]] = {}
    texts: dict[str, str] = {}
    first: dict[str, str] = {}
    for key, table, name in keys():
        defaults.setdefault(key, []).append(default(table.model_fields[name]))
        if key in texts:
            continue  # another login to Vault has it, too
        text = texts_below(table).get(name)
        assert text or name in first, f"below {table.__name__}.{name} there is no text"
        said = text in texts.values()
        texts[key] = text if text and not said else f"As for `{first[name]}`."
        first.setdefault(name, key)
    for key, text in texts.items():
        if key.startswith("group.key."):
            if key == "group.key.limit":
                yield "`group.key.…`", "", "As for `target.key.…`, but without `ends`."
            continue
        those = defaults[key]
        yield f"`{key}`", "required" if "required" in those else " or ".join(those), text


def keys() -> Iterator[tuple[str, type[ConfigTable], str]]:
    """Yield every key of the file, with its table and its name there."""

    def inside(
        table: type[ConfigTable], place: str
    ) -> Iterator[tuple[str, type[ConfigTable], str]]:
        for name, field in table.model_fields.items():
            inner = [
                each for each in iter_table_models(field.annotation) if each is not SecretSource
            ]
            if not inner or field.is_required():
                yield f"{place}{name}", table, name
            named = "NAME." if get_origin(field.annotation) is Mapping else ""
            for each in inner:
                yield from inside(each, f"{place}{name}.{named}")

    yield from inside(TopLevelTable, "")
    for name, table in TABLE_MODELS.items():
        yield from inside(table, f"{name}.NAME." if name == "policy" else f"{name}.")


@cache
def texts_below(kind: type) -> dict[str, str]:
    """Return the text that the source has below each key of a table, or each word of a kind."""
    found = {}
    for each in reversed([it for it in kind.__mro__ if it.__module__.startswith("rotator.")]):
        (tree,) = ast.parse(inspect.getsource(each)).body
        for pair in pairwise(ast.iter_child_nodes(tree)):
            match pair:
                case (
                    ast.AnnAssign(ast.Name(name)) | ast.Assign([ast.Name(name)]),
                    ast.Expr(ast.Constant(str(text))),
                ):
                    found[name] = text
    return found


def default(field: FieldInfo) -> str:
    if field.is_required():
        return "required"
    value = field.get_default(call_default_factory=True)
    return "none" if value is None else f"`{json.dumps(value, default=written)}`"


def written(value: object) -> str:
    """Return a value that TOML has as text."""
    match value:
        case timedelta():
            return format_duration(value)
        case SafetyThreshold(share=float(share)):
            return f"{share:.0%}"
        case ListenAddress(host, port):
            return f"{host}:{port}"
    return str(value)


def events() -> Iterator[Row]:
    yield "event", "what happens"
    for event in EVENT_TYPES:
        text, _, _ = (inspect.getdoc(event) or "").partition("\n\nAttributes:")
        yield f"`{event.name}`", text


def results() -> Iterator[Row]:
    yield "`result`", "meaning"
    for each in ResultCode:
        assert each.name in texts_below(ResultCode), f"Verdict.{each.name} needs a text below it"
        yield f"`{each}`", texts_below(ResultCode)[each.name]


def fields(command: str) -> Iterator[Row]:
    sample = json.dumps(json.loads((DOCS / "json-samples.json").read_bytes())[command])
    yield "field", "meaning"
    for names, text in (
        entry for of, each in sections() if of == command for entry in entries(each)
    ):
        unknown = [name for name in names if f'"{name}":' not in sample]
        assert not unknown, f"the sample of {command} in json-samples.json has no {unknown}"
        meaning = re.sub(r"{([A-Z]\w+)}", lambda it: words()[it[1]], text)
        yield ", ".join(f"`{name}`" for name in names), meaning


@cache
def sections() -> list[tuple[str, str]]:
    """Return each command whose fields a docstring explains, with the rest of that docstring."""
    # Backwards, so that what `status` says of a target comes before what it says of all.
    paths = sorted(ROOT.glob("rotator/cli/**/*.py"), reverse=True)
    return [found for each in paths for found in FIELDS.findall(each.read_text(encoding="utf-8"))]


def entries(section: str) -> Iterator[tuple[list[str], str]]:
    for entry in re.split(r"\n(?! {12})", section):
        found = re.fullmatch(r" {8}(\w+(?:, \w+)*): (.+)", entry, re.DOTALL)
        assert found, (
            f'below "Fields of …:", write "name: text", in line with the others: {entry!r}'
        )
        yield found[1].split(", "), found[2]


@cache
def words() -> dict[str, str]:
    """Return all words of each kind as a sentence lists them, with what the source says of each."""
    kinds: dict[str, dict[str, str | None]] = {
        kind.__name__: {each: texts_below(kind).get(each.name) for each in kind}
        for kind in (TargetState, RetirementStage, HistoryEntryKind, KeyRole)
    }
    del kinds["TargetState"][TargetState.UNSEEN]  # only the page and the metrics have that
    kinds["Action"] = dict.fromkeys(action.code for action in get_args(Action))
    return {
        kind: ", ".join(f"`{word}` ({text})" if text else f"`{word}`" for word, text in of.items())
        for kind, of in kinds.items()
    }


def rules() -> list[dict[str, Any]]:
    document = yaml.safe_load((ROOT / "deploy" / "prometheus" / "rules.yaml").read_bytes())
    return [rule for group in document["groups"] for rule in group["rules"]]


def alerts() -> Iterator[Row]:
    yield "alert", "severity", "what happened"
    for rule in rules():
        name, summary = rule["alert"], rule["annotations"]["summary"]
        summary = re.sub(r"{{ *\$labels\.(\w+).*?}}", lambda it: it[1].upper(), summary)
        summary = re.sub(r"{{.*?}}", "N", summary)
        yield f"[`{name}`](runbook.md#{name.lower()})", rule["labels"]["severity"], summary


KINDS: dict[str, Callable[..., Iterator[Row]]] = {
    "reasons": reasons,
    "metrics": metrics,
    "settings": settings,
    "events": events,
    "results": results,
    "fields": fields,
    "alerts": alerts,
}


def filled(page: str) -> str:
    """Return a page with its tables as the program has them."""
    begins = {f"`{first}`" for *_, first in TABLE.findall(page)}

    def table(found: re.Match[str]) -> str:
        mark, kind, of, first = found.groups()
        head, *rows = KINDS[kind](of) if of else KINDS[kind]()
        keys = [row[0] for row in rows]
        begin = keys.index(f"`{first}`") if first else 0
        end = next((n for n in range(begin + 1, len(rows)) if keys[n] in begins), len(rows))
        return mark + line(head) + "|---" * len(head) + "|\n" + "".join(map(line, rows[begin:end]))

    return TABLE.sub(table, page)


def line(row: Row) -> str:
    cells = (each.replace("|", r"\|") for each in row)
    return " ".join(" | ".join(("", *cells, "")).split()) + "\n"


class Plain(GenerateJsonSchema):
    """Leaves out titles, which would only repeat the names."""

    def field_title_should_be_set(self, schema: object) -> bool:  # noqa: ARG002
        return False


def schema() -> str:
    """Return the JSON Schema of a line of the audit trail."""
    line: Any = Annotated[Union[*event_models().values()], Field(discriminator="event")]
    found = TypeAdapter(line).json_schema(schema_generator=Plain)
    return json.dumps(found | {"title": "A line of rotator's audit trail"}, indent=2) + "\n"


def outdated(docs: Path = DOCS) -> dict[Path, str]:
    """Return the files that differ from what they should be, each with its right text."""
    right = {path: filled(path.read_text(encoding="utf-8")) for path in sorted(docs.glob("*.md"))}
    shown = {of for text in right.values() for _, _, of, _ in TABLE.findall(text) if of}
    alone = shown ^ {of for of, _ in sections()}
    assert not alone, (
        f'"Fields of …:" needs its "<!-- table: fields of … -->", and the other way round: {alone}'
    )
    right[docs / "audit-event.schema.json"] = schema()
    meanings = {str(each): each.meaning for each in Reason}
    right[docs / "reasons.json"] = json.dumps(meanings, indent=2, ensure_ascii=False) + "\n"
    return {path: text for path, text in right.items() if path.read_text(encoding="utf-8") != text}


if __name__ == "__main__":
    wrong = outdated()
    if "--check" in sys.argv:
        sys.exit("".join(f'{path.name} is outdated: run "make docs"\n' for path in wrong) or None)
    for path, right in wrong.items():
        path.write_text(right, encoding="utf-8")
