"""Checks `flockwork traces` against a collector that gives the answers of the OTLP specification.

All commands run without the certificates of the system, as in the image of flockwork.

Usage: otlp.py FLOCKWORK. FLOCKWORK_ADDR has the addresses of nodes on which no other jobs end meanwhile.
"""

import json
import os
import queue
import subprocess
import sys
import threading
import unittest
from http.server import BaseHTTPRequestHandler, HTTPServer

TIMEOUT_SECONDS = 120

program = sys.argv.pop(1)
environment = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")}
environment |= {"SSL_CERT_FILE": os.devnull, "SSL_CERT_DIR": os.devnull, "NO_PROXY": "127.0.0.1"}


def run(*arguments):
    return subprocess.check_output([program, *arguments], env=environment, text=True, timeout=TIMEOUT_SECONDS)


class Collector(BaseHTTPRequestHandler):
    def do_POST(self):
        self.body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        status, headers, body = self.server.answers.pop(0) if self.server.answers else (200, {}, {})
        self.server.requests.put(self)
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_):
        pass


class Traces(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        # The command begins with the jobs that have ended.
        run("run", "--", "true")

    def setUp(self):
        self.server = HTTPServer(("127.0.0.1", 0), Collector)
        self.server.answers, self.server.requests = [], queue.Queue()
        threading.Thread(target=self.server.serve_forever, args=[0.01], daemon=True).start()
        self.addCleanup(self.server.server_close)
        self.addCleanup(self.server.shutdown)
        self.url = f"http://127.0.0.1:{self.server.server_port}"

    def start(self, *arguments, **settings):
        """Starts the command with the variables OTEL_EXPORTER_OTLP_* in `settings`."""
        variables = {f"OTEL_EXPORTER_OTLP_{name}": value for name, value in settings.items()}
        self.command = subprocess.Popen(
            [program, "traces", *arguments], env=environment | variables, stderr=subprocess.PIPE, text=True
        )
        watchdog = threading.Timer(TIMEOUT_SECONDS, self.command.kill)
        watchdog.start()
        for cleanup in (self.command.stderr.close, self.command.wait, self.command.kill, watchdog.cancel):
            self.addCleanup(cleanup)

    def request(self):
        return self.server.requests.get(timeout=TIMEOUT_SECONDS)

    def expect_message(self, part):
        seen = []
        for line in self.command.stderr:
            if part in line:
                return line
            seen.append(line)
        self.fail(f"no message has {part!r}: {seen}")

    def test_general_variables(self):
        self.start(ENDPOINT=f"{self.url}/base/", HEADERS="authorization=Basic%20a+b%3D, x = 100%", TRACES_ENDPOINT="")
        request = self.request()
        self.assertEqual(request.path, "/base/v1/traces")
        self.assertEqual((request.headers["authorization"], request.headers["x"]), ("Basic a+b=", "100%"))

    def test_variables_for_traces_count_before_general_ones(self):
        self.start(ENDPOINT=self.url, TRACES_ENDPOINT=f"{self.url}/whole/", HEADERS="a=1", TRACES_HEADERS="b=2")
        request = self.request()
        self.assertEqual((request.path, request.headers["a"], request.headers["b"]), ("/whole/", None, "2"))

    def test_arguments_count_before_variables_and_are_not_decoded(self):
        self.start(self.url, "--headers", "a=%41", TRACES_ENDPOINT=f"{self.url}/other", TRACES_HEADERS="a=1")
        request = self.request()
        self.assertEqual((request.path, request.headers["a"]), ("/v1/traces", "%41"))

    def test_invalid_header_is_refused_and_not_shown(self):
        self.start(self.url, HEADERS="a=1,b=secret%0A")
        self.assertNotIn("secret", self.expect_message("OTEL_EXPORTER_OTLP_HEADERS: entry 2"))
        self.assertEqual(self.command.wait(), 2)

    def test_https_without_certificates_names_the_remedy(self):
        self.start(self.url.replace("http", "https"))
        self.expect_message("OTEL_EXPORTER_OTLP_CERTIFICATE")

    def test_busy_collector_gets_the_same_request_again(self):
        self.server.answers = [(503, {}, {}), (429, {"Retry-After": "600"}, {})]
        self.start(self.url)
        self.assertEqual(self.request().body, self.request().body)
        self.expect_message("tried again in 600s")

    def test_failed_request_is_not_repeated_and_later_jobs_are_sent(self):
        self.server.answers = [(500, {}, {"message": "out of order"})]
        self.start(self.url)
        failed = self.request().body
        self.expect_message("status 500 Internal Server Error: out of order")
        job = run("submit", "-o", "id", "--", "true").strip()
        while job not in (body := self.request().body):
            self.assertNotEqual(body, failed)
        run("wait", job)

    def test_rejected_spans_are_reported(self):
        self.server.answers = [(200, {}, {"partialSuccess": {"rejectedSpans": "2", "errorMessage": "too old"}})]
        self.start(self.url)
        self.expect_message("rejected 2 of the spans: too old")

    def test_redirect_ends_the_command(self):
        self.server.answers = [(308, {"Location": f"{self.url}/moved"}, {})]
        self.start(self.url)
        self.expect_message(f"{self.url}/moved")
        self.assertEqual((self.command.wait(), self.server.requests.qsize()), (4, 1))

    def test_job_saves_a_checkpoint_without_certificates(self):
        variables = [f"{name}={os.devnull}" for name in ("SSL_CERT_FILE", "SSL_CERT_DIR")]
        # The exit code 6 of a slow cluster means that fewer nodes than wanted have the checkpoint yet.
        script = 'echo saved | "$0" pod checkpoint -; echo $?'
        self.assertIn(run("run", "--", "env", *variables, "sh", "-c", script, program).strip(), ("0", "6"))


unittest.main()
