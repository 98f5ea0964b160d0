# Has an output with an absolute path. pipelines.py chooses its directory.
OUTDIR = config.get("outdir", f"{workflow.basedir}/results")


rule count:
    output: f"{OUTDIR}/count"
    shell: "echo 42 >{output}"
