#!/usr/bin/env python3
"""Writes random reads with bad ends to reads/SAMPLE.fq: `./simulate.py SAMPLE...`."""

import random
import sys
from pathlib import Path

Path("reads").mkdir(exist_ok=True)
for sample in sys.argv[1:]:
    rng = random.Random(sample)
    with open(f"reads/{sample}.fq", "w") as reads:
        for number in range(2_000):
            bases = "".join(rng.choices("ACGT", k=100))
            qualities = ("I" * rng.randint(30, 100)).ljust(100, "#")
            print(f"@{sample}.{number}", bases, "+", qualities, sep="\n", file=reads)
