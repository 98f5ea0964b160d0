# Needs files in each way that a Snakefile can. pipelines.py creates them, and compares with a local run.
import os

WORD = open(".word").read().strip()
assert os.path.getsize("../outside") > 0


def parts(wildcards):
    directory = checkpoints.split.get().output[0]
    return expand("out/{part}.done", part=sorted(glob_wildcards(directory + "/{part}.txt").part))


rule gather:
    input: parts, "out/link", workflow.source_path("helper.sh")
    output: protected("out/all [1].txt"), expand("out/many/{number}", number=range(120))
    shell: "cat {input:q} | tee {output:q}; touch stray; echo more >>notes"


checkpoint split:
    input: "../outside"
    output: directory("out/parts")
    log: "out/split.log"
    benchmark: "split.tsv"
    shell: "mkdir -p {output}/empty; sh helper.sh {WORD} {config[color]} | tee {log} {output}/a.txt; cp {input} {output}/b.txt"


rule upper:
    input: "out/parts/{part}.txt"
    output: temp("out/{part}.upper")
    params: scanned=["out"]
    group: "part"
    script: "upper.py"


rule finish:
    input: "out/{part}.upper"
    output: "out/{part}.done"
    params: note=lambda wildcards: open(f".note-{wildcards.part}").read()
    group: "part"
    run:
        Path(output[0]).write_text(Path(input[0]).read_text() + params.note)


rule link:
    input: "out/parts"
    output: "out/link"
    shell: "find out; test -d {input}/empty; ln -s $PWD/{input}/a.txt {output}"
