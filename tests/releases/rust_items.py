"""Writes a Rust file that uses each public item of the library, and finds the lines that no longer compile.

- Each line uses one item with its types, and ends with a comment that names it.
- The line "the shape of" a type has a full literal or an exhaustive `match`, so a new field or variant breaks it.
  Releases 0.1.0 and 0.2.0 have no such lines.
- An item has lines for each of its public paths in the crate `flockwork`. Items with `#[doc(hidden)]` have none.
- A hidden type that an earlier release documented still has the line for its shape.
- Only `write` reads the JSON of rustdoc, whose format is unstable. The check needs nothing but the compiler.
"""

import json
import os
import re
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from builds import BUILD_TIMEOUT_SECONDS, Compiled, Crate

Json = dict[str, Any]

TYPE_KINDS = ("struct", "enum", "trait", "type_alias")
PRELUDE = {"Box", "Clone", "Default", "Future", "Iterator", "Option", "Result", "Send", "String", "Sync", "Vec"}
# Traits that programs rely on. The compiler and derive macros implement further ones for their own use.
AUTO_TRAITS = {"Send", "Sync"}
HIDDEN_TRAITS = {"StructuralPartialEq", "ComposeSchema", "Drop", "TrivialClone"}
# The public modules of the standard library that lie deeper than `std::MODULE`.
DEEP_MODULES = ["sync::atomic", "sync::mpsc", "os::fd"]
# Types of other crates whose public path follows no rule. `record.py` names each item that needs another entry.
OTHER_PATHS = {
    "clap_builder": {"ValueEnum": "clap::ValueEnum", "Args": "clap::Args"},
    "futures_core": {"BoxFuture": "futures_util::future::BoxFuture", "Stream": "futures_util::Stream"},
    "jiff": {"TimeZone": "jiff::tz::TimeZone"},
    "rand_core": {"Rng": "rand::Rng"},
    "serde_json": {"RawValue": "serde_json::value::RawValue"},
    "tokio_rustls": {"TlsStream": "tokio_rustls::server::TlsStream"},
}


class UnnamedTypeError(Exception):
    """Another crate cannot write the name of a type."""


def broken(text: str, options: list[str]) -> dict[str, str]:
    """Returns the items whose lines do not compile, each with the message of the compiler."""
    # The functions get their names only here, so that equal uses in two releases are equal lines.
    lines = [line.replace("fn _", f"fn _{at}", 1) for at, line in enumerate(text.splitlines())]
    found: dict[str, str] = {}
    # Some errors hide others, so the broken lines are removed until the rest compiles.
    while errors := compile_errors("\n".join(lines), options):
        for number, message in errors.items():
            found[item_of(lines[number])] = message
            lines[number] = ""
    return found


def item_of(line: str) -> str:
    """Returns the name of the item that a line uses."""
    return line.rpartition(" // ")[2]


def compile_errors(text: str, options: list[str]) -> dict[int, str]:
    """Checks a library, and returns the first error in each line. Lines count from 0."""
    with tempfile.TemporaryDirectory() as dir:
        command = ["rustc", "-", "--crate-type=lib", "--emit=metadata", "--error-format=json", "--cap-lints=allow"]
        command += ["--out-dir", dir, *options]
        ended = subprocess.run(
            command, input=text, capture_output=True, text=True, timeout=BUILD_TIMEOUT_SECONDS, check=False
        )
    errors: dict[int, str] = {}
    for message in (json.loads(line) for line in ended.stderr.splitlines() if line.startswith("{")):
        for span in message["spans"] if message["level"] == "error" else []:
            if span["is_primary"] and span["file_name"] == "<anon>":
                errors.setdefault(span["line_start"] - 1, message["message"])
    if ended.returncode != 0 and not errors:
        raise SystemExit(f"error: rustc fails:\n{ended.stderr}")
    return errors


def write(compiled: Compiled, earlier_paths: set[str]) -> str:
    """Returns the Rust file for a build. `earlier_paths` are the items that earlier releases documented."""
    documents = {crate.name: document(crate, compiled.options) for crate in compiled.crates}
    documented = Library(documents, with_hidden=False)
    hidden_paths = earlier_paths - {path for path, _ in documented.exports}
    uses = sorted({*documented.uses(), *Library(documents, with_hidden=True).shapes(hidden_paths)})
    return "".join(f"{code} // {name}\n" for name, code in uses)


def document(crate: Crate, options: list[str]) -> Json:
    """Returns the description of a crate by rustdoc. Items that it re-exports from other crates have only a path."""
    with tempfile.TemporaryDirectory() as dir:
        # Without hidden items, rustdoc would also leave out the documented re-exports from hidden modules.
        command = ["rustdoc", str(crate.root_file), f"--crate-name={crate.name}", "--document-hidden-items"]
        command += [f'--cfg=feature="{feature}"' for feature in crate.features]
        command += ["-Zunstable-options", "--output-format=json", "--cap-lints=allow", "--out-dir", dir, *options]
        variables = {"RUSTC_BOOTSTRAP": "1", "CARGO_PKG_VERSION": "0", "CARGO_MANIFEST_DIR": str(crate.manifest.parent)}
        subprocess.run(command, env=os.environ | variables, check=True, timeout=BUILD_TIMEOUT_SECONDS)
        return dict(json.loads(Path(dir, f"{crate.name}.json").read_text()))


def with_global_ids(value: Any, crate: str, paths: Json) -> Any:
    """Replaces rustdoc's numbers of items by ids that are equal in all crates, such as `struct a::b::C`."""
    if isinstance(value, dict):
        return {key: with_global_ids(inner, crate, paths) for key, inner in value.items()}
    if isinstance(value, list):
        return [with_global_ids(inner, crate, paths) for inner in value]
    if type(value) is int:
        definition = paths.get(str(value))
        return f"{definition['kind']} {'::'.join(definition['path'])}" if definition else f"{crate} {value}"
    return value


class Library:
    """The public items of the crate `flockwork`, from the descriptions of all crates of its workspace."""

    def __init__(self, documents: dict[str, Json], with_hidden: bool) -> None:
        self.crates = set(documents)
        self.index: dict[str, Json] = {}
        self.definitions: dict[str, Json] = {}
        for crate, described in documents.items():
            convert = partial(with_global_ids, crate=crate, paths=described["paths"])
            self.definitions |= {convert(int(id)): definition for id, definition in described["paths"].items()}
            for item in described["index"].values():
                if with_hidden or {"other": "#[doc(hidden)]"} not in item["attrs"]:
                    self.index[convert(item["id"])] = item | {"inner": convert(item["inner"])}
        self.exports = sorted(self.walk("module flockwork", "flockwork"))
        paths = {id: path for path, id in self.exports if self.kind(id) in TYPE_KINDS}
        counts = Counter(path.rpartition("::")[2] for path in paths.values())
        # A type with a unique name is imported. That keeps the lines short.
        short = {id: path.rpartition("::")[2] for id, path in paths.items()}
        self.imports = {paths[id] for id, name in short.items() if counts[name] == 1 and name not in PRELUDE}
        self.names = {id: short[id] if path in self.imports else path for id, path in paths.items()}
        self.self_type = ""

    def kind(self, id: str) -> str:
        return str(next(iter(self.index[id]["inner"])))

    def visible(self, ids: list[str]) -> list[str]:
        """Leaves out the private and hidden items."""
        return [id for id in ids if id in self.index]

    def walk(self, module: str, prefix: str) -> Iterator[tuple[str, str]]:
        """Returns all public paths below a module."""
        for (name, _), id in self.children(module).items():
            yield f"{prefix}::{name}", id
            if self.kind(id) == "module":
                yield from self.walk(id, f"{prefix}::{name}")

    def children(self, module: str) -> dict[tuple[str, bool], str]:
        """Returns the items of a module by name and namespace. A named item shadows an item of `use other::*`."""
        named, globbed = {}, {}
        for id in self.visible(self.index[module]["inner"]["module"]["items"]):
            item = self.index[id]
            use = item["inner"].get("use")
            name, target = (use["name"], use["id"]) if use else (item["name"], id)
            if use and use["is_glob"]:
                globbed |= self.children(target)
            elif target in self.index:
                named[name, self.kind(target) in ("module", *TYPE_KINDS)] = target
        return globbed | named

    def uses(self) -> Iterator[tuple[str, str]]:
        """Returns the name of each item, and code that uses it."""
        for path, id in self.exports:
            kind = self.kind(id)
            inner = self.index[id]["inner"][kind]
            if kind == "function":
                yield path, self.call(path, inner, [])
            elif kind in ("constant", "static"):
                yield path, f"fn _() {{ let _: &{self.of_constant(inner['type'])} = &{path}; }}"
            else:
                yield path, f"use {path};" if path in self.imports else f"use {path} as _;"
            if kind in ("struct", "enum"):
                yield from self.contents(path, id, inner)
                yield from self.shape(path, id, inner)
                yield from self.implementations(path, inner)
            elif kind == "trait":
                self.self_type = "Implementor"
                bound = {"name": "Implementor", "kind": {"type": {"bounds": [{"outlives": path}]}}}
                yield from self.members(path, "Implementor", inner["items"], [{"params": [bound]}])

    def shapes(self, paths: set[str]) -> Iterator[tuple[str, str]]:
        """Returns only the shapes of some types. These lines need no imports."""
        for path, id in self.exports:
            if path in paths and self.kind(id) in ("struct", "enum"):
                self.names[id] = path
                yield from self.shape(path, id, self.index[id]["inner"][self.kind(id)])

    def contents(self, path: str, id: str, inner: Json) -> Iterator[tuple[str, str]]:
        """Uses the fields of a struct, or the variants of an enum with their fields."""
        self.self_type = self.with_parameters(id, inner)
        shapes = [("", inner["kind"])] if "kind" in inner else []
        for variant in (self.index[variant] for variant in self.visible(inner.get("variants", []))):
            shapes.append((f"::{variant['name']}", variant["inner"]["variant"]["kind"]))
        for variant, shape in shapes:
            pattern = self.names[id] + variant
            head = self.head([inner["generics"]], [f"it: &{self.self_type}"])
            if variant:
                form = "" if isinstance(shape, str) else "(..)" if "tuple" in shape else " { .. }"
                yield path + variant, f"{head} {{ if let {pattern}{form} = it {{}} }}"
            content = [] if isinstance(shape, str) else next(iter(shape.values()))
            for field in self.visible(content if isinstance(content, list) else content["fields"]):
                name, kind = self.index[field]["name"], self.inferred(self.index[field]["inner"]["struct_field"])
                body = f"if let {pattern} {{ {name}: x, .. }} = it {{ let _: &{kind} = x; }}"
                yield f"{path}{variant}.{name}", f"{head} {{ {body if variant else f'let _: &{kind} = &it.{name};'} }}"

    def shape(self, path: str, id: str, inner: Json) -> Iterator[tuple[str, str]]:
        """Lists all fields of a struct in a literal, or all variants of an enum with all their fields in a `match`."""
        own = self.with_parameters(id, inner)
        if "kind" in inner:
            if (fields := self.all_fields(id, "loop {}")) is not None:
                head = self.head([inner["generics"]], [])
                yield f"the shape of {path}", f"{head} {{ let _: {own} = {self.names[id]}{fields}; }}"
            return
        patterns = []
        for variant in self.visible(inner["variants"]):
            fields = self.all_fields(variant, "_")
            patterns.append(f"{self.names[id]}::{self.index[variant]['name']}{' { .. }' if fields is None else fields}")
        if len(patterns) < len(inner["variants"]) or "non_exhaustive" in self.index[id]["attrs"]:
            patterns.append("_")
        arm = f"{' | '.join(patterns)} => {{}}" if patterns else ""
        yield f"the shape of {path}", f"{self.head([inner['generics']], [f'it: {own}'])} {{ match it {{ {arm} }} }}"

    def all_fields(self, id: str, value: str) -> str | None:
        """Returns the fields of a struct or variant, each with a value. `None` if a program cannot list them all."""
        shape = self.index[id]["inner"][self.kind(id)]["kind"]
        if "non_exhaustive" in self.index[id]["attrs"]:
            return None
        if isinstance(shape, str):
            return ""
        (content,) = shape.values()
        if "tuple" in shape:
            return f"({', '.join(value for _ in content)})" if self.visible(content) == content else None
        if content["has_stripped_fields"] or self.visible(content["fields"]) != content["fields"]:
            return None
        return " { " + ", ".join(f"{self.index[field]['name']}: {value}" for field in content["fields"]) + " }"

    def with_parameters(self, id: str, inner: Json) -> str:
        """Returns the name of a struct or enum with its generic parameters."""
        parameters = [parameter["name"] for parameter in inner["generics"]["params"]]
        return self.names[id] + (f"<{', '.join(parameters)}>" if parameters else "")

    def implementations(self, path: str, inner: Json) -> Iterator[tuple[str, str]]:
        """Uses the methods and constants of a type, and requires its traits."""
        traits = set()
        for block in (self.index[id]["inner"]["impl"] for id in self.visible(inner["impls"])):
            if block["blanket_impl"] or block["is_negative"]:
                continue
            try:
                self.self_type = self.type(block["for"])
                if block["trait"] is None:
                    yield from self.members(path, f"<{self.self_type}>", block["items"], [block["generics"]])
                    continue
                name = self.definitions[block["trait"]["id"]]["path"][-1]
                is_relied_on = name in AUTO_TRAITS if block["is_synthetic"] else name not in HIDDEN_TRAITS
                if is_relied_on and name == "Deserialize" and not inner["generics"]["params"]:
                    traits.add((self.self_type, "serde::de::DeserializeOwned"))
                elif is_relied_on and not block["generics"]["params"]:
                    named = (re.sub("&(?!')", "&'_ ", text) for text in (self.self_type, self.path(block["trait"])))
                    traits.add(tuple(text.replace("'_", "'static") for text in named))
            except UnnamedTypeError:
                continue
        bounds = [
            f"{kind}: {' + '.join(sorted(trait for other, trait in traits if other == kind))}"
            for kind in sorted({kind for kind, _ in traits})
        ]
        if bounds:
            yield f"the traits of {path}", f"fn _() where {', '.join(bounds)} {{}}"

    def members(self, path: str, owner: str, ids: list[str], outer: list[Json]) -> Iterator[tuple[str, str]]:
        """Uses the functions and constants of an implementation or a trait."""
        for item in (self.index[id] for id in self.visible(ids)):
            name, used = f"{path}::{item['name']}", f"{owner}::{item['name']}"
            if "function" in item["inner"]:
                yield name, self.call(used, item["inner"]["function"], outer)
            elif "assoc_const" in item["inner"]:
                kind = self.of_constant(item["inner"]["assoc_const"]["type"])
                yield name, f"{self.head(outer, [])} {{ let _: {kind} = {used}; }}"

    def call(self, path: str, function: Json, outer: list[Json]) -> str:
        """Returns a function that calls another one with arguments of its types, and requires its type of result."""
        parameters, arguments = [], []
        for at, (_, kind) in enumerate(function["sig"]["inputs"]):
            try:
                parameters.append(f"a{at}: {self.type(kind)}")
                arguments.append(f"a{at}")
            except UnnamedTypeError:
                arguments.append("loop {}")
        generics = function["generics"]["params"]
        own = [parameter for parameter in generics if is_named_type(parameter) or "const" in parameter["kind"]]
        explicit = f"::<{', '.join(parameter['name'] for parameter in own)}>" if own else ""
        output = function["sig"]["output"]
        prefix, suffix = ("async ", ".await") if function["header"]["is_async"] else ("", "")
        body = f"let _: {self.inferred(output) if output else '()'} = {path}{explicit}({', '.join(arguments)}){suffix};"
        return f"{prefix}{self.head([*outer, function['generics']], parameters)} {{ {body} }}"

    def head(self, generics: list[Json], parameters: list[str]) -> str:
        """Returns the head of a function with the generic parameters and the bounds of an item."""
        lifetimes, names, bounds = [], [], []
        for parameter in (parameter for part in generics for parameter in part["params"]):
            name, kind = parameter["name"], parameter["kind"]
            if "lifetime" in kind:
                lifetimes.append(name)
            elif "const" in kind:
                names.append(f"const {name}: {self.type(kind['const']['type'])}")
            elif is_named_type(parameter):
                names.append(f"{name}: {self.bounds(kind['type']['bounds'])}".removesuffix(": "))
        for predicate in (predicate for part in generics for predicate in part.get("where_predicates", [])):
            if bound := predicate.get("bound_predicate"):
                bounds.append(f"{self.type(bound['type'])}: {self.bounds(bound['bounds'])}")
        declared = f"<{', '.join(lifetimes + names)}>" if lifetimes or names else ""
        return f"fn _{declared}({', '.join(parameters)})" + (f" where {', '.join(bounds)}" if bounds else "")

    def of_constant(self, kind: Json) -> str:
        """Returns the type of a constant. An array may grow, such as the list of all variants of an enum."""
        return re.sub(r"; \d+\]$", "; _]", self.inferred(kind))

    def inferred(self, kind: Json) -> str:
        """Returns a type for a `let`. The compiler infers a type that cannot be written there."""
        try:
            text = self.type(kind)
        except UnnamedTypeError:
            return "_"
        return "_" if "impl " in text or text == "!" else text

    def type(self, kind: Json) -> str:
        """Returns a type as Rust code."""
        ((form, inner),) = kind.items()
        match form:
            case "primitive":
                return "!" if inner == "never" else str(inner)
            case "generic":
                return self.self_type if inner == "Self" else str(inner)
            case "resolved_path":
                return self.path(inner)
            case "borrowed_ref":
                target = self.type(inner["type"])
                lifetime = f"{inner['lifetime']} " if inner["lifetime"] else ""
                target = f"({target})" if target.startswith(("impl ", "dyn ")) else target
                return f"&{lifetime}{'mut ' if inner['is_mutable'] else ''}{target}"
            case "tuple":
                return f"({', '.join(map(self.type, inner))}{',' if len(inner) == 1 else ''})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array" if inner["len"].isdigit():
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "impl_trait":
                return f"impl {self.bounds(inner)}"
            case "dyn_trait":
                return "dyn " + " + ".join(self.path(bound["trait"]) for bound in inner["traits"])
            case "qualified_path":
                return f"{self.type(inner['self_type'])}::{inner['name']}"
        raise UnnamedTypeError(form)

    def bounds(self, bounds: list[Json]) -> str:
        texts = []
        for bound in bounds:
            if trait := bound.get("trait_bound"):
                texts.append(("?" if trait["modifier"] == "maybe" else "") + self.path(trait["trait"]))
            elif "outlives" in bound:
                texts.append(bound["outlives"])
        return " + ".join(texts)

    def path(self, path: Json) -> str:
        """Returns the name of a type or a trait with its generic arguments."""
        name, arguments = self.name(path["id"]), path["args"] or {}
        if call := arguments.get("parenthesized"):
            output = f" -> {self.type(call['output'])}" if call["output"] else ""
            return f"{name}({', '.join(map(self.type, call['inputs']))}){output}"
        listed = arguments.get("angle_bracketed", {"args": [], "constraints": []})
        texts = [
            self.type(argument["type"]) if "type" in argument else argument.get("lifetime")
            for argument in listed["args"]
        ]
        if None in texts:
            raise UnnamedTypeError(name)
        for constraint in listed["constraints"]:
            texts.append(f"{constraint['name']} = {self.type(constraint['binding']['equality']['type'])}")
        return f"{name}<{', '.join(texts)}>" if texts else name

    def name(self, id: str) -> str:
        """Returns a public path of a type. For other crates, rustdoc gives only the path of the definition."""
        if id in self.names:
            return self.names[id]
        if id not in self.definitions or self.definitions[id]["path"][0] in self.crates:
            raise UnnamedTypeError(id)
        crate, *modules, name = self.definitions[id]["path"]
        inside = "::".join(modules)
        if crate in ("core", "alloc", "std"):
            module = next((deep for deep in DEEP_MODULES if inside.startswith(deep)), modules[0])
            return name if name in PRELUDE and module not in ("io", "fmt") else f"std::{module}::{name}"
        if name in OTHER_PATHS.get(crate, {}):
            return OTHER_PATHS[crate][name]
        if crate == "tokio":
            channel = [module for module in modules[1:2] if module in ("broadcast", "mpsc", "oneshot", "watch")]
            return "::".join([crate, modules[0], *channel, name])
        if crate in ("serde", "serde_core"):
            return f"serde::{modules[0]}::{name}"
        if crate in ("tokio_util", "utoipa", "rmp_serde") and modules:
            return f"{crate}::{modules[0]}::{name}"
        return f"{crate}::{name}"


def is_named_type(parameter: Json) -> bool:
    """Whether a generic parameter is a type with a name, and not an argument of the form `impl Trait`."""
    return "type" in parameter["kind"] and not parameter["kind"]["type"].get("is_synthetic")
