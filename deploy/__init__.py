"""Deployment tools. They run from a clone of the repository, and need the `deploy` extra."""

import sys
from importlib.util import find_spec

if _missing := [module for module in ("jinja2", "litestar", "psutil") if find_spec(module) is None]:
    _message = (
        f"The deployment tools need {', '.join(_missing)}. In the repository, run:\n"
        f"    {sys.executable} -m pip install '.[deploy]'"
    )
    # While `python -m` imports the package, argv[0] is "-m". A command exits without a traceback.
    raise SystemExit(_message) if sys.argv[:1] == ["-m"] else ModuleNotFoundError(_message)
