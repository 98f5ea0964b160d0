import nbformat
from nbclient import NotebookClient

from flockrun import Client


def test_notebook_shows_a_bar_and_the_output(client: Client) -> None:
    code = "import flockrun\nexecutor = flockrun.Executor()\nprint(sum(executor.map(abs, range(-4, 0))))"
    later = "executor.submit(print, 'in its cell').result()"
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in [code, later]])
    NotebookClient(notebook, timeout=120).execute()
    bar, printed = notebook.cells[0].outputs
    assert bar["data"]["text/html"] == '<progress value="4" max="4"></progress> 4 of 4 calls have ended'
    assert printed["text"] == "10\n"
    assert [output["text"] for output in notebook.cells[1].outputs] == ["in its cell\n"]
