"""Stands for your program: minimizes (x - 3)^2, and writes the loss to result.json."""

import json
import sys
from pathlib import Path

lr, steps, x = float(sys.argv[1]), int(sys.argv[2]), 0.0
for _ in range(steps):
    x -= lr * 2 * (x - 3)
Path("result.json").write_text(json.dumps({"loss": round((x - 3) ** 2, 4)}))
