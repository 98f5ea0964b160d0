"""Proves with a small workspace that the lines of `rust_items.py` fail for each change that breaks a program."""

import subprocess
import tempfile
import unittest
from pathlib import Path

import rust_items
from builds import BUILD_TIMEOUT_SECONDS, Compiled, Crate

INNER = """
    #[doc(hidden)] pub mod hidden {
        pub struct Plain { pub a: u8 }
    }
    pub use hidden::Plain;
    pub struct Tuple(pub u8);
    pub enum State { Idle, Busy { since: u8 } }
    pub struct Opaque { pub b: u8, c: u8 }
    #[non_exhaustive] pub struct Open { pub d: u8 }
    #[non_exhaustive] pub enum Cause { First }
    #[doc(hidden)] pub struct Hidden { pub e: u8 }
    #[doc(hidden)] pub enum Former { Once }
    pub struct Shadowed { pub f: u8 }
"""
ROOT = "pub use inner::*; pub struct Shadowed(pub inner::Plain);"


class ShapeTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        dir = tempfile.TemporaryDirectory()
        cls.addClassCleanup(dir.cleanup)
        cls.dir = Path(dir.name)
        cls.recorded = rust_items.write(cls.compile(INNER), {"flockwork::Former"})

    @classmethod
    def compile(cls, inner: str) -> Compiled:
        crates, options = [], ["--edition=2024", f"-Ldependency={cls.dir}"]
        for name, text in [("inner", inner), ("flockwork", ROOT)]:
            file = cls.dir / f"{name}.rs"
            file.write_text(text)
            command = ["rustc", file, "--crate-type=lib", "--emit=metadata", "--cap-lints=allow", "--out-dir", cls.dir]
            subprocess.run([*command, *options], check=True, timeout=BUILD_TIMEOUT_SECONDS)
            crates.append(Crate(name, cls.dir / "Cargo.toml", file, []))
            options.append(f"--extern={name}={cls.dir}/lib{name}.rmeta")
        return Compiled(crates, options)

    def assert_breaks(self, changes: dict[str, str], *types: str) -> None:
        inner = INNER
        for old, new in changes.items():
            self.assertEqual(inner.count(old), 1, old)
            inner = inner.replace(old, new)
        broken = rust_items.broken(self.recorded, self.compile(inner).options)
        self.assertEqual(set(broken), {f"the shape of flockwork::{name}" for name in types})

    def test_new_public_field_fails(self) -> None:
        changes = {"a: u8": "a: u8, pub new: u8", "(pub u8": "(pub u8, pub u8", "since: u8": "since: u8, new: u8"}
        self.assert_breaks(changes, "Plain", "Tuple", "State")

    def test_new_private_field_fails(self) -> None:
        self.assert_breaks({"a: u8": "a: u8, new: u8"}, "Plain")

    def test_new_variant_fails(self) -> None:
        self.assert_breaks({"Idle": "Idle, New", "Once": "Once, New"}, "State", "Former")

    def test_new_non_exhaustive_fails(self) -> None:
        changes = {head: f"#[non_exhaustive] {head}" for head in ["pub struct Plain", "pub enum State"]}
        self.assert_breaks(changes, "Plain", "State")

    def test_types_that_no_program_lists_in_full_may_grow(self) -> None:
        changes = {f" {field}: u8": f" {field}: u8, pub new: u8" for field in "cdef"}
        self.assert_breaks(changes | {"First": "First, New"})
