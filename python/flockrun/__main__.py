"""`python -m flockrun ARGS` runs `flockwork ARGS`, also if another package has a command of this name.

Without the program, the commands `login` and `logout` work.
"""

import getpass
import os
import sys

from .errors import FlockworkError
from .program import installed_program


def main(arguments: list[str]) -> None:
    if program := installed_program():
        os.execv(program, [program, *arguments])
    from .client import login, logout
    from .settings import decode_text

    match arguments:
        case ["login"] | ["login", "-"]:
            login(getpass.getpass("token: ") if sys.stdin.isatty() else decode_text(sys.stdin.buffer.read()))
        case ["login", token] if not token.startswith("-"):
            login(token)
        case ["logout"]:
            logout()
        case _:
            raise FlockworkError("without the program flockwork, the commands are `login [TOKEN]` and `logout`")
    print(f"flockrun: logged {arguments[0].removeprefix('log')}", file=sys.stderr)
    if os.environ.get("FLOCKWORK_TOKEN"):
        print("flockrun: FLOCKWORK_TOKEN is set, and has precedence", file=sys.stderr)


try:
    main(sys.argv[1:])
except (FlockworkError, UnicodeDecodeError) as error:
    sys.exit(f"error: {error}")
