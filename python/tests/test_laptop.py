"""Runs laptop.sh, which uses the wheel without the program."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from flockrun.program import find_program


@pytest.mark.timeout(600)
def test_pure_wheel_runs_a_function_of_its_project_on_nodes_without_its_files() -> None:
    command = [Path(__file__).with_name("laptop.sh"), find_program()]
    ran = subprocess.run(command, env=os.environ | {"PYTHON": sys.executable}, capture_output=True, text=True)
    if ran.returncode == 77:
        pytest.skip(ran.stdout.strip())
    assert ran.returncode == 0 and "the function has run on" in ran.stdout, ran.stdout + ran.stderr
