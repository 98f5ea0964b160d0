#!/usr/bin/env python3
"""Times small rules with the plugin for Snakemake, and with `cluster-generic`: `benches/snakemake_rules.py [RULES]`.

It needs the cluster of `flockwork up`, whose nodes share this disk, and Snakemake with both plugins in PATH.
`cluster-generic` gets its fastest settings: marker files in place of a status command, and a check each second.
"""

import subprocess
import sys
import tempfile
import time
from pathlib import Path

SNAKEFILE = """
rule all:
    input: expand("out/{number}", number=range(config["rules"]))
rule copy:
    input: "in/{number}"
    output: "out/{number}"
    shell: "cp {input} {output}"
"""
OPTIONS = {
    "flockwork": [],
    "cluster-generic": ["--cluster-generic-submit-cmd=flockwork submit --", "--seconds-between-status-checks=1"],
}


def seconds_with(executor: str, rules: int) -> float:
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "Snakefile").write_text(SNAKEFILE)
        Path(directory, "in").mkdir()
        for number in range(rules):
            Path(directory, f"in/{number}").write_text(f"{directory} {number}")
        command = ["snakemake", "--executor", executor, *OPTIONS[executor], "--jobs=3", "--scheduler=greedy"]
        start = time.monotonic()
        subprocess.run([*command, "--quiet=all", f"--config=rules={rules}"], cwd=directory, check=True)
        seconds = time.monotonic() - start
        assert len(list(Path(directory, "out").iterdir())) == rules
        return seconds


if __name__ == "__main__":
    count = int(sys.argv[1]) if sys.argv[1:] else 1_000
    # This order cancels a steady change of the machine's load.
    for name in [*OPTIONS, *reversed(OPTIONS)]:
        print(f"{name}: {count} rules in {seconds_with(name, count):.1f} s", flush=True)
