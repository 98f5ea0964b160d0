"""Checks the files in examples/monitoring with a real Prometheus server, and the traces of `flockwork traces`.

- Each panel of the dashboard has data.
- The alerts about them are active after a node was killed, and after a job was submitted that no node can run.
- The trace of the job that ran on the killed node has both attempts.

Usage: monitoring.py FLOCKWORK DIR, where DIR has the file cluster.json that `flockwork up -o json` printed. One node is
killed. FLOCKWORK_ADDR has the addresses of all nodes.
"""

import json
import math
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.error import URLError
from urllib.parse import urlencode
from urllib.request import urlopen

TIMEOUT_SECONDS = 90

program, directory = sys.argv[1], Path(sys.argv[2])
examples = Path(__file__).parents[3] / "examples" / "monitoring"
nodes = json.loads((directory / "cluster.json").read_text())["nodes"]

with socket.create_server(("127.0.0.1", 0)) as free:
    port = free.getsockname()[1]


def ask(path, **query):
    with urlopen(f"http://127.0.0.1:{port}/api/v1/{path}?{urlencode(query)}", timeout=10) as answer:
        return json.load(answer)["data"]


def wait_for_none(what, missing):
    """Calls `missing` until it returns an empty list."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    left = ["no answer"]
    while left and time.monotonic() < deadline:
        # Prometheus reads the nodes once a second.
        time.sleep(1)
        try:
            left = missing()
        except URLError as error:
            left = [str(error)]
    assert not left, f"{what}: {left}"


def panels_without_data():
    # The rates need jobs that end while Prometheus watches.
    subprocess.run([program, "run", "--", "true"], check=True)
    expressions = {t["expr"]: p["title"] for p in dashboard["panels"] for t in p["targets"]}
    return [title for expression, title in expressions.items() if not has_data(expression)]


def has_data(expression):
    values = [float(series["value"][1]) for series in ask("query", query=expression)["result"]]
    return bool(values) and not any(math.isnan(value) for value in values)


def inactive_alerts():
    active = {alert["labels"]["alertname"] for alert in ask("alerts")["alerts"] if alert["state"] == "firing"}
    return sorted({"FlockworkNodeDown", "FlockworkImpossibleJobs"} - active)


class Collector(BaseHTTPRequestHandler):
    """Receives traces like a collector of OpenTelemetry."""

    spans = []

    def do_POST(self):
        assert self.path == "/v1/traces", self.path
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        for resource in body["resourceSpans"]:
            for scope in resource["scopeSpans"]:
                self.spans.extend(scope["spans"])
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        pass


def missing_attempts(job):
    attempts = {span["name"].split(" on ")[0] for span in Collector.spans if span["traceId"] == job}
    return sorted({"attempt 1", "attempt 2"} - attempts)


dashboard = json.loads((examples / "dashboard.json").read_text())
# Without their delays, the alerts are active at once.
rules = [line for line in (examples / "alerts.yml").read_text().splitlines() if not line.strip().startswith("for:")]
(directory / "alerts.yml").write_text("\n".join(rules))
(directory / "prometheus.json").write_text(json.dumps({
    "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
    "rule_files": ["alerts.yml"],
    "scrape_configs": [
        {"job_name": "flockwork", "static_configs": [{"targets": [node["http_addr"] for node in nodes]}]}
    ],
}))
server = subprocess.Popen(
    ["prometheus", f"--config.file={directory}/prometheus.json", f"--storage.tsdb.path={directory}/prometheus",
     f"--web.listen-address=127.0.0.1:{port}", "--log.level=error"]
)
collector = HTTPServer(("127.0.0.1", 0), Collector)
threading.Thread(target=collector.serve_forever, daemon=True).start()
traces = subprocess.Popen([program, "traces", f"http://127.0.0.1:{collector.server_port}"])
try:
    wait_for_none("panels without data", panels_without_data)
    print(f"all {len(dashboard['panels'])} panels of the dashboard have data")

    submit = [program, "submit", "-o", "id"]
    subprocess.run([*submit, "--require", "disk=none", "--", "true"], check=True, stdout=subprocess.DEVNULL)
    # The first attempt ends only with its node.
    script = "[ $FLOCKWORK_ATTEMPT = 2 ] || sleep 600"
    job = subprocess.run([*submit, "--", "sh", "-c", script], check=True, capture_output=True, text=True).stdout.strip()
    place = None
    while not place:
        shown = subprocess.run([program, "job", job, "-o", "json"], check=True, capture_output=True).stdout
        place = next((each["node"] for each in json.loads(shown)["attempts"] if each["phase"] == "running"), None)
    os.kill(next(node["pid"] for node in nodes if node["node"] == place), signal.SIGKILL)
    wait_for_none("inactive alerts", inactive_alerts)
    print("a killed node and an impossible job raise their alerts")
    wait_for_none("attempts without a span", lambda: missing_attempts(job))
    print("the trace of a job has the attempt on the killed node and the next one")
finally:
    traces.terminate()
    server.terminate()
    traces.wait()
    server.wait()
