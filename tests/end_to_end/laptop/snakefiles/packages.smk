# Loads a module without an `import` statement, as pandas loads openpyxl, and calls the Python of the node.
import contextlib
import importlib

LOADED = importlib.import_module("iniconfig").__name__
with contextlib.suppress(ImportError):
    importlib.import_module("unpublished")


rule answer:
    output: "answer"
    shell: "python3 -c 'import lab_library; print(lab_library.answer, \"{LOADED}\")' >{output}"
