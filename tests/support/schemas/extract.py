"""Extract field names, types and status codes from schemas that other projects publish.

The tests validate against these extracts, so that they need no file outside the repository. Each
extract names its source. To refresh one, download the source and run::

    python -m tests.support.schemas.extract openrouter OPENAPI_DOCUMENT
    python -m tests.support.schemas.extract operators CRD_FILE...

The operators' extract has only the fields that `examples/kubernetes/` uses, and required ones.
Refresh it when an example starts to use another field.
"""

import json
import re
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import yaml

from tests.support.paths import ROOT

OPENROUTER = Path(__file__).with_name("openrouter.json")
OPERATORS = Path(__file__).with_name("operators.json")

_PATHS = re.compile(
    r"/(key|keys|credits|activity|workspaces|byok|observability/destinations)(/\{\w+\})?"
)
_METHODS = ("get", "post", "patch", "delete")

_CONSTRAINTS = {
    *("$ref", "type", "format", "enum", "const", "required", "nullable", "default", "pattern"),
    *("minimum", "maximum", "minLength", "maxLength", "minItems", "maxItems"),
    *("minProperties", "maxProperties"),
}


def constraints(schema: Any, used: list[Any] | None = None) -> Any:
    """Return a JSON schema without its prose and examples.

    Args:
        used: if given, optional properties that none of these values has are left out.
    """
    if not isinstance(schema, dict):
        return schema
    kept = {keyword: value for keyword, value in schema.items() if keyword in _CONSTRAINTS}
    for keyword in ("allOf", "anyOf", "oneOf"):
        if keyword in schema:
            kept[keyword] = [constraints(option, used) for option in schema[keyword]]
    if "additionalProperties" in schema:
        kept["additionalProperties"] = constraints(schema["additionalProperties"])
    if "items" in schema:
        items = None if used is None else [item for value in used for item in value]
        kept["items"] = constraints(schema["items"], items)
    if "properties" in schema:
        kept["properties"] = {}
        for name, inner in schema["properties"].items():
            values = None if used is None else [value[name] for value in used if name in value]
            if values != [] or name in schema.get("required", ()):
                kept["properties"][name] = constraints(inner, values)
    if used is not None and isinstance(kept.get("default"), dict):
        del kept["default"]  # It may name a property that was left out.
    return kept


def openrouter(document: dict[str, Any]) -> dict[str, Any]:
    """Return the schema of each response, by path, method and status code."""
    responses = {
        path: {
            method: {
                status: constraints(response["content"]["application/json"]["schema"])
                for status, response in operations[method]["responses"].items()
            }
            for method in _METHODS
            if method in operations
        }
        for path, operations in document["paths"].items()
        if _PATHS.fullmatch(path)
    }
    schemas: dict[str, Any] = {}
    while missing := _references([responses, schemas]) - schemas.keys():
        schemas |= {name: constraints(document["components"]["schemas"][name]) for name in missing}
    return {
        "source": "OpenRouter's OpenAPI document (MIT License), from OpenRouterTeam/typescript-sdk",
        "responses": responses,
        "components": {"schemas": dict(sorted(schemas.items()))},
    }


def _references(value: Any) -> set[str]:
    return set(re.findall(r'"#/components/schemas/([^"]+)"', json.dumps(value)))


def operators(definitions: Iterable[dict[str, Any]]) -> dict[str, Any]:
    """Return a minimal CustomResourceDefinition for each kind that the examples use."""
    examples = [
        resource
        for file in sorted((ROOT / "examples/kubernetes").glob("*.yaml"))
        for resource in yaml.safe_load_all(file.read_bytes())
    ]
    return {
        "source": "The CRDs of External Secrets Operator and of HashiCorp's Vault Secrets Operator",
        "definitions": [_definition(definition, examples) for definition in definitions],
    }


def _definition(definition: dict[str, Any], examples: list[dict[str, Any]]) -> dict[str, Any]:
    spec = definition["spec"]
    used = [resource for resource in examples if resource["kind"] == spec["names"]["kind"]]
    (name,) = {resource["apiVersion"].partition("/")[2] for resource in used}
    (version,) = (version for version in spec["versions"] if version["name"] == name)
    schema = {"openAPIV3Schema": constraints(version["schema"]["openAPIV3Schema"], used)}
    return {
        "apiVersion": definition["apiVersion"],
        "kind": definition["kind"],
        "metadata": {"name": definition["metadata"]["name"]},
        "spec": {
            "group": spec["group"],
            "scope": spec["scope"],
            "names": {key: spec["names"][key] for key in ("kind", "plural")},
            "versions": [
                {"name": name, "served": version["served"], "storage": True, "schema": schema}
            ],
        },
    }


def main(source: str, *files: str) -> None:
    documents = [yaml.safe_load(Path(file).read_bytes()) for file in files]
    match source:
        case "openrouter":
            target, extract = OPENROUTER, openrouter(*documents)
        case "operators":
            target, extract = OPERATORS, operators(documents)
        case _:
            sys.exit(__doc__)
    target.write_text(json.dumps(extract, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main(*sys.argv[1:])
