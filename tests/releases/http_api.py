"""Describes the routes and schemas of `/openapi.json`, and the metrics of `/metrics`."""

import re
from collections.abc import Iterator
from typing import Any

Schema = dict[str, Any]

# A schema without a type allows all of these.
ALL_TYPES = ["array", "boolean", "integer", "number", "object", "string"]


def describe_metrics(text: str) -> set[str]:
    """Returns one line for each metric with its type, and for each of its labels."""
    types = dict(re.findall(r"^# TYPE (\S+) (\S+)$", text, re.MULTILINE))
    lines = {f"metric {name}: {kind}" for name, kind in types.items()}
    for name, labels in re.findall(r"^(\w+)\{(.*)\} ", text, re.MULTILINE):
        for label, value in re.findall(r'(\w+)="(.*?)"', labels):
            lines.add(f"metric {name}{{{label}}}")
            # Values of the other labels depend on the node, or on the requests that it got.
            if label in ("state", "role", "kind", "outcome"):
                lines.add(f"metric {name}{{{label}={value}}}")
    return lines


def describe_openapi(document: Schema) -> set[str]:
    """Returns one line for each route, parameter, answer, schema, field and value of an enum."""
    schemas = document["components"]["schemas"]
    lines = set()
    for name, schema in schemas.items():
        lines.update(fields(f"schema {name}", schema, schemas, levels=1))
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            lines.update(route(f"route {method.upper()} {path}", operation, schemas))
    return lines


def route(name: str, operation: Schema, schemas: Schema) -> Iterator[str]:
    """Describes one route. Generated clients name their functions after its operation."""
    yield name
    yield f"{name} operation {operation.get('operationId')}"
    for parameter in operation.get("parameters", []):
        named = f"{name} parameter {parameter['name']}"
        yield from fields(named, parameter.get("schema", {}), schemas, levels=1)
        if not parameter.get("required"):
            yield f"{named} is optional"
    for media_type, content in operation.get("requestBody", {}).get("content", {}).items():
        body = content.get("schema", {})
        yield from fields(f"{name} body {media_type}", body, schemas, levels=1)
        for form in forms(body, schemas):
            optional = set(form.get("properties", {})) - set(form.get("required", []))
            yield from (f"{name} body {media_type} .{field} is optional" for field in optional)
    for status, answer in operation["responses"].items():
        yield f"{name} answer {status}"
        # All errors have the same schema, which is described once.
        for media_type, content in answer.get("content", {}).items() if status.startswith("2") else []:
            yield from fields(f"{name} answer {status} {media_type}", content.get("schema", {}), schemas, levels=1)


def fields(name: str, schema: Schema, schemas: Schema, levels: int) -> Iterator[str]:
    """Describes a value, and its fields down to this number of levels. Deeper fields belong to schemas of their own."""
    yield name
    for form in forms(schema, schemas):
        kinds = form.get("type", ALL_TYPES if form.keys() <= {"description", "default"} else [])
        yield from (f"{name}: {kind}" for kind in ([kinds] if isinstance(kinds, str) else kinds) if kind != "null")
        yield from (f"{name} = {value}" for value in form.get("enum", []))
        if levels > 0 and isinstance(form.get("items"), dict):
            yield from fields(f"{name}[]", form["items"], schemas, levels - 1)
        for field, inner in form.get("properties", {}).items() if levels > 0 else []:
            yield from fields(f"{name} .{field}", inner, schemas, levels - 1)


def forms(schema: Schema, schemas: Schema) -> Iterator[Schema]:
    """Returns a schema and all that it refers to, combines or offers as alternatives."""
    yield schema
    if "$ref" in schema:
        yield from forms(schemas[schema["$ref"].rpartition("/")[2]], schemas)
    for keyword in ["allOf", "anyOf", "oneOf"]:
        for part in schema.get(keyword, []):
            yield from forms(part, schemas)
