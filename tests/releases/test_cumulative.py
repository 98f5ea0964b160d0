"""Proves that a cumulative list gives each release exactly the lines that were recorded for it."""

import tempfile
import unittest
from pathlib import Path

from cumulative import CumulativeList

RELEASES = {"0.9.0": {"kept", "dropped", "returns"}, "0.10.0": {"kept", "new"}, "0.11.0": {"kept", "new", "returns"}}


class CumulativeListTest(unittest.TestCase):
    def setUp(self) -> None:
        dir = tempfile.TemporaryDirectory()
        self.addCleanup(dir.cleanup)
        self.file = Path(dir.name, "list.txt")
        self.file.touch()
        self.list = CumulativeList(self.file, "#")
        for version, lines in RELEASES.items():
            self.list.add(version, lines)

    def test_each_release_keeps_its_lines(self) -> None:
        self.assertEqual(self.list.read_all(list(RELEASES)), RELEASES)

    def test_shared_line_is_stored_once(self) -> None:
        self.assertEqual(self.file.read_text().count("kept"), 1)
        self.assertIn("# Releases: 0.9.0 0.10.0 0.11.0\nkept\n", self.file.read_text())

    def test_recorded_release_cannot_change(self) -> None:
        with self.assertRaisesRegex(SystemExit, "has release 0.9.0 already"):
            self.list.add("0.9.0", {"kept"})
        self.assertEqual(self.list.read(), RELEASES)

    def test_release_without_lines_or_without_a_commit_fails(self) -> None:
        with self.assertRaisesRegex(SystemExit, "0.12.0, 0.9.0"):
            self.list.read_all(["0.10.0", "0.11.0", "0.12.0"])

    def test_line_without_a_heading_fails(self) -> None:
        self.file.write_text("stray\n" + self.file.read_text())
        with self.assertRaisesRegex(SystemExit, "list.txt:1: no heading"):
            self.list.read()
