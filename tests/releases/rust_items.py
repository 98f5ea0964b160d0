"""Writes a Rust file that uses each public item of the library, and finds the lines that no longer compile.

- Each line uses one item with its types, and ends with a comment that names it.
- The lines match structs and enums only in part. So a new field or variant breaks none of them.
- An item has lines for each of its public paths. Items with `#[doc(hidden)]` have none.
- Only `write` reads the JSON of rustdoc, whose format is unstable. The check needs nothing but the compiler.
"""

import json
import os
import re
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from builds import BUILD_TIMEOUT_SECONDS, Build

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
    "tokio_rustls": {"TlsStream": "tokio_rustls::server::TlsStream"},
}


class UnnamedTypeError(Exception):
    """Another crate cannot write the name of a type."""


def broken(text: str, options: list[str]) -> dict[str, str]:
    """Returns the items whose lines do not compile, each with the message of the compiler."""
    lines = text.splitlines()
    found: dict[str, str] = {}
    # Some errors hide others, so the broken lines are removed until the rest compiles.
    while errors := compile_errors("\n".join(lines), options):
        for number, message in errors.items():
            found[lines[number].rpartition(" // ")[2]] = message
            lines[number] = ""
    return found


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


def write(build: Build, options: list[str]) -> str:
    """Returns the Rust file for a build. `options` are those of `builds.library_options`."""
    with tempfile.TemporaryDirectory() as dir:
        command = ["rustdoc", str(build.source / "src/lib.rs"), "--crate-name=flockwork", '--cfg=feature="node"']
        command += ["-Zunstable-options", "--output-format=json", "--cap-lints=allow", "--out-dir", dir, *options]
        variables = {"RUSTC_BOOTSTRAP": "1", "CARGO_PKG_VERSION": "0", "CARGO_MANIFEST_DIR": str(build.source)}
        subprocess.run(command, env=os.environ | variables, check=True, timeout=BUILD_TIMEOUT_SECONDS)
        library = Library(json.loads(Path(dir, "flockwork.json").read_text()))
    uses = sorted(set(library.uses()))
    return "".join(f"{code.replace('fn _', f'fn _{at}', 1)} // {name}\n" for at, (name, code) in enumerate(uses))


class Library:
    """The description of the library by rustdoc."""

    def __init__(self, document: Json) -> None:
        self.index: dict[int, Json] = {int(id): item for id, item in document["index"].items()}
        self.definitions: dict[int, Json] = {int(id): item for id, item in document["paths"].items()}
        self.exports = sorted(self.walk(document["root"], "flockwork"))
        paths = {id: path for path, id in self.exports if self.kind(id) in TYPE_KINDS}
        counts = Counter(path.rpartition("::")[2] for path in paths.values())
        # A type with a unique name is imported. That keeps the lines short.
        short = {id: path.rpartition("::")[2] for id, path in paths.items()}
        self.imports = {paths[id] for id, name in short.items() if counts[name] == 1 and name not in PRELUDE}
        self.names = {id: short[id] if path in self.imports else path for id, path in paths.items()}
        self.self_type = ""

    def kind(self, id: int) -> str:
        return str(next(iter(self.index[id]["inner"])))

    def walk(self, module: int, prefix: str) -> Iterator[tuple[str, int]]:
        """Returns all public paths below a module."""
        for id in self.index[module]["inner"]["module"]["items"]:
            item = self.index[id]
            use = item["inner"].get("use")
            name, target = (use["name"], use["id"]) if use else (item["name"], id)
            if use and use["is_glob"]:
                yield from self.walk(target, prefix)
            elif target in self.index:
                yield f"{prefix}::{name}", target
                if self.kind(target) == "module":
                    yield from self.walk(target, f"{prefix}::{name}")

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
                yield from self.implementations(path, inner)
            elif kind == "trait":
                self.self_type = "Implementor"
                bound = {"name": "Implementor", "kind": {"type": {"bounds": [{"outlives": path}]}}}
                yield from self.members(path, "Implementor", inner["items"], [{"params": [bound]}])

    def contents(self, path: str, id: int, inner: Json) -> Iterator[tuple[str, str]]:
        """Uses the fields of a struct, or the variants of an enum with their fields."""
        parameters = [parameter["name"] for parameter in inner["generics"]["params"]]
        self.self_type = self.names[id] + (f"<{', '.join(parameters)}>" if parameters else "")
        shapes = [("", inner["kind"])] if "kind" in inner else []
        for variant in (self.index[variant] for variant in inner.get("variants", [])):
            shapes.append((f"::{variant['name']}", variant["inner"]["variant"]["kind"]))
        for variant, shape in shapes:
            pattern = self.names[id] + variant
            head = self.head([inner["generics"]], [f"it: &{self.self_type}"])
            if variant:
                form = "" if isinstance(shape, str) else "(..)" if "tuple" in shape else " { .. }"
                yield path + variant, f"{head} {{ if let {pattern}{form} = it {{}} }}"
            content = [] if isinstance(shape, str) else next(iter(shape.values()))
            for field in filter(None, content if isinstance(content, list) else content["fields"]):
                name, kind = self.index[field]["name"], self.inferred(self.index[field]["inner"]["struct_field"])
                body = f"if let {pattern} {{ {name}: x, .. }} = it {{ let _: &{kind} = x; }}"
                yield f"{path}{variant}.{name}", f"{head} {{ {body if variant else f'let _: &{kind} = &it.{name};'} }}"

    def implementations(self, path: str, inner: Json) -> Iterator[tuple[str, str]]:
        """Uses the methods and constants of a type, and requires its traits."""
        traits = set()
        for block in (self.index[id]["inner"]["impl"] for id in inner["impls"]):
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

    def members(self, path: str, owner: str, ids: list[int], outer: list[Json]) -> Iterator[tuple[str, str]]:
        """Uses the functions and constants of an implementation or a trait."""
        for item in (self.index[id] for id in ids):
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

    def name(self, id: int) -> str:
        """Returns a public path of a type. For other crates, rustdoc gives only the path of the definition."""
        if id in self.names:
            return self.names[id]
        if id not in self.definitions or self.definitions[id]["crate_id"] == 0:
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
