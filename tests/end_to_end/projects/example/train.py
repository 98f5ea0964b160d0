"""A task of sweep.sh: reads the corpus, uses a package, and writes result.json."""

import argparse
import hashlib
import json
import os
import time
import uuid
from pathlib import Path

import fitting

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float)
parser.add_argument("--seed", type=int)
args = parser.parse_args()

# The test creates this file after it has killed a node.
while not Path("/mnt/go").exists():
    time.sleep(0.1)

result = {
    "loss": fitting.loss(args.lr, args.seed),
    "corpus": hashlib.sha256(Path("corpus.bin").read_bytes()).hexdigest(),
    "has_secret": Path(".env").exists(),
    "attempt": int(os.environ["FLOCKWORK_ATTEMPT"]),
    "run": uuid.uuid4().hex,
}
Path("result.json").write_text(json.dumps(result))
