"""Lets a real Prometheus read secure nodes over HTTPS, with examples/monitoring/prometheus.yml.

Prometheus is written in Go, whose parser for certificates is stricter than others. A second job checks the certificates
with `ca_file`, as the manual offers.

Usage: prometheus_https.py FLOCKWORK DIR, where DIR has the file cluster.json that `flockwork up -o json` printed.
FLOCKWORK_ADDR has the addresses of the nodes.
"""

import json
import re
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path
from urllib.request import urlopen

TIMEOUT_SECONDS = 180

program, directory = sys.argv[1], Path(sys.argv[2])
cluster = json.loads((directory / "cluster.json").read_text())
addresses = [node["http_addr"] for node in cluster["nodes"]]
work = shutil.copytree(Path(__file__).parents[3] / "examples" / "monitoring", directory / "https")

created = subprocess.check_output([program, "token", "create", "prometheus", "--role", "read"], text=True)
(work / "token").write_text(re.search(r"fwt_\w+", created)[0] + "\n")
certificates = Path(cluster["dir"]).glob("*/data/certificate.pem")
(work / "nodes.pem").write_text("".join(file.read_text() for file in certificates))

example, replaced = re.subn(r"targets: \[.*\]", f"targets: {addresses}", (work / "prometheus.yml").read_text())
assert replaced == 1
job = example[example.index("  - job_name:") : example.index("rule_files:")]
checked = job.replace("job_name: flockwork", "job_name: checked")
checked = checked.replace("insecure_skip_verify: true", "ca_file: nodes.pem")
(work / "prometheus.yml").write_text(example.replace(job, job + checked) + "global: {scrape_interval: 2s}\n")

with socket.create_server(("127.0.0.1", 0)) as free:
    web = f"127.0.0.1:{free.getsockname()[1]}"


def problems():
    try:
        with urlopen(f"http://{web}/api/v1/targets", timeout=10) as answer:
            targets = json.load(answer)["data"]["activeTargets"]
    except OSError as error:
        return [str(error)]
    if len(targets) != 2 * len(addresses):
        return [f"{len(targets)} targets"]
    assert all(target["scrapeUrl"].startswith("https://") for target in targets), targets
    return [f"{each['scrapePool']}: {each['lastError']}" for each in targets if each["health"] != "up"]


server = subprocess.Popen(["prometheus", f"--web.listen-address={web}", "--config.file=prometheus.yml",
                           "--storage.tsdb.path=data", "--log.level=error"], cwd=work)
try:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while left := problems():
        assert server.poll() is None and time.monotonic() < deadline, left
        # Prometheus announces no changes.
        time.sleep(0.5)
finally:
    server.terminate()
    server.wait()
print("Prometheus reads all nodes over HTTPS")
