# Has values that differ on a node. The first rules must run, and the others must fail, because no node gets `.resources`.
import os
import random
import socket
import subprocess
import tempfile
import time
from datetime import datetime as clock

import helpers

MODE = "trimmed" if os.path.exists(".resources/adapters") else "untrimmed"
STARTED = time.time()
config["mode"] = MODE
config["stamp"] = clock.now().isoformat()
FLAGS = ["-v"]
FLAGS.append(f"--seed={random.random()}")
if socket.gethostname() == "laptop":
    PLACE = "home"
else:
    PLACE = "away"


def scratch(wildcards):
    return tempfile.mkdtemp()


rule natural:
    input: "link", workflow.source_path("helpers.py"), expand("data/{name}", name=glob_wildcards("data/{name}").name)
    output: "natural"
    threads: 1000
    params:
        STARTED,
        scratch=scratch,
        workers=lambda wildcards, threads: threads - 1,
        memory=lambda wildcards, resources: resources.tmpdir,
        cores=workflow.cores,
        date=subprocess.check_output("date +%N", shell=True, text=True),
        token=helpers.token(),
        settings=config,
        unordered=",".join(set("abcdefgh")),
        here=os.path.abspath("data"),
        base=workflow.basedir,
        target=lambda wildcards, input: os.path.realpath(input[0]),
        thing=object(),
    shell: "echo {threads} {resources.tmpdir} {STARTED} {FLAGS} {PLACE} {config[stamp]} >{output}; " + f"echo {STARTED}"


rule first:
    output: temp("first")
    params: note="fixed"
    group: "pair"
    shell: "echo {params.note} >{output}"


rule second:
    input: "first"
    output: "second"
    params: text=lambda wildcards, input: open(input[0]).read(), started=rules.natural.params.scratch
    group: "pair"
    run:
        Path(output[0]).write_text(f"{params.text} {STARTED}")


use rule first as inherited with:
    output: "inherited"
    params: note=STARTED


rule parameter:
    output: "parameter"
    params: started=STARTED, mode=MODE
    shell: "echo {params} >{output}"


rule number:
    output: "number"
    params: lambda wildcards: 30 if os.path.exists(".resources/adapters") else 20
    shell: "echo {params} >{output}"


rule variable:
    output: "variable"
    shell: "echo {STARTED} {MODE} >{output}"


rule key:
    output: "key"
    shell: "echo {config[stamp]} {config[mode]} >{output}"


rule command:
    output: "command"
    shell: f"echo {MODE} >{{output}}"


rule body:
    output: "body"
    run:
        Path(output[0]).write_text(MODE)


rule choice:
    input: "short" if MODE == "trimmed" else "long"
    output: "choice"
    shell: "cp {input} {output}"


rule environment:
    output: "environment"
    params: os.environ.get("COLOR", "none")
    shell: "echo {params} >{output}"


rule merge:
    input: workflow.source_path("helpers.py"), ["short"] if MODE == "trimmed" else []
    output: "merge"
    shell: "cat {input} >{output}"
