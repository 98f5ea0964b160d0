#!/usr/bin/env python3
"""Measures the console's page of a sweep in Chromium, on three local nodes: `benches/sweep_page.py BINARY`.

Prints a table with each figure beside its aim. The page is usable when it has a plot, and results in all visible rows.
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from projects import REPEATS, Cluster, new_cluster, row

TIMEOUT_SECONDS = 900
# Chromium reads requests from descriptor 3, and writes responses to descriptor 4. Its sandbox refuses root.
CHROMIUM = (
    "exec chromium --headless --no-sandbox --disable-gpu --disable-dev-shm-usage --disable-background-networking"
    " --disable-component-update --no-first-run --no-proxy-server --password-store=basic --window-size=1400,900"
    ' --user-data-dir="$0" --remote-debugging-pipe about:blank 3<&0 4>&1 </dev/null >/dev/null 2>&1'
)
# Each stage has a name, a condition in JavaScript, and an aim.
STAGES = [
    ("first rows", "document.querySelector('.sheet td')", ""),
    ("usable", "document.querySelector('.scatter canvas') && [...document.querySelectorAll('td[data-kind=result]')]"
     ".every((cell) => cell.textContent)", "2 s with 10,000 tasks"),
    ("all states", "document.querySelector('#save:enabled')", ""),
    ("all results", "document.querySelector('[data-unread]').dataset.unread === '0'", ""),
]


@dataclass
class Browser:
    process: subprocess.Popen[bytes]
    session: str | None = None

    def call(self, method: str, **parameters: Any) -> Any:
        """Sends a request of the DevTools protocol, and returns its result."""
        requests, responses = self.process.stdin, self.process.stdout
        assert requests is not None and responses is not None
        session = {"sessionId": self.session} if self.session else {}
        requests.write(json.dumps({"id": 1, "method": method, "params": parameters, **session}).encode() + b"\0")
        requests.flush()
        while True:
            message = bytearray()
            while (byte := responses.read(1)) != b"\0":
                if not byte:
                    sys.exit("Chromium has ended, or is not installed: apt-get install chromium")
                message += byte
            if "id" in (response := json.loads(message)):
                return response.get("result", {})

    def evaluate(self, expression: str) -> Any:
        return self.call("Runtime.evaluate", expression=expression).get("result", {}).get("value")

    def seconds_until(self, condition: str, begun: float) -> float:
        while not self.evaluate(f"Boolean({condition})"):
            if time.monotonic() - begun > TIMEOUT_SECONDS:
                sys.exit(f"the page did not reach {condition}:\n{self.evaluate('document.body.innerText')}")
            time.sleep(0.05)
        return time.monotonic() - begun


@contextmanager
def new_browser(env: dict[str, str]) -> Iterator[Browser]:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        command = ["sh", "-c", CHROMIUM, profile]
        with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            try:
                browser = Browser(process)
                page = browser.call("Target.createTarget", url="about:blank")["targetId"]
                browser.session = browser.call("Target.attachToTarget", targetId=page, flatten=True)["sessionId"]
                yield browser
            finally:
                process.terminate()


def run_sweep(cluster: Cluster, tasks: int, has_files: bool) -> str:
    """Runs a sweep to its end, and returns the address of its page."""
    rows = "".join(f"{10 ** (-5 * task / tasks):.4g},{8 << task % 4}\n" for task in range(tasks))
    (cluster.desk / "params.csv").write_text(f"lr,batch\n{rows}")
    options, target = (["--own-dir", "--out", "r.json"], "r.json") if has_files else ([], "$FLOCKWORK_RESULT_FILE")
    command = ["sh", "-c", f'echo "$0" >"{target}"', '{"loss": {lr}, "steps": {batch}}']
    sweep = cluster.run("submit", "--table", "params.csv", *options, "--wait", "--", *command).output.split()[0]
    return f"http://{cluster.env['FLOCKWORK_ADDR'].split(',')[0]}/#/jobs/{sweep}"


def measure(browser: Browser, url: str) -> list[float]:
    """Returns the seconds from the navigation to each stage, and then those for sorting."""
    browser.call("Page.navigate", url="about:blank")
    begun = time.monotonic()
    browser.call("Page.navigate", url=url)
    seconds = [browser.seconds_until(condition, begun) for _, condition, _ in STAGES]
    begun = time.monotonic()
    browser.evaluate("document.querySelector('th [name=loss]').click()")
    return [*seconds, browser.seconds_until("document.querySelector('.halo.first')", begun)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="a release build of flockwork")
    parser.add_argument("--tasks", type=int, default=10_000, help="number of tasks (default: %(default)s)")
    parser.add_argument("--files", action="store_true", help="leave each result as a JSON file of --out")
    args = parser.parse_args()
    with new_cluster(args.binary.resolve()) as cluster, new_browser(cluster.env) as browser:
        url = run_sweep(cluster, args.tasks, args.files)
        runs = [measure(browser, url) for _ in range(REPEATS)]
    print(f"| {args.tasks:,} tasks | median of {REPEATS} | aim |\n|---|---|---|")
    for at, (name, _, aim) in enumerate([*STAGES, ("a click that sorts", "", "")]):
        row(name, f"{statistics.median(run[at] for run in runs):.2f} s", aim)


if __name__ == "__main__":
    main()
