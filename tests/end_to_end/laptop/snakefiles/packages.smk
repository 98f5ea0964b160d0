# Loads a module without an `import` statement, as pandas loads openpyxl, and says which programs a rule finds.
import importlib

LOADED = importlib.import_module(config.get("module", "json")).__name__


rule programs:
    output: "programs"
    shell:
        "(echo {LOADED}; python3 -c 'import sys; print(sys.prefix == \"/usr\")'; "
        "command -v snakemake >/dev/null && echo found || echo missing) >{output}"
