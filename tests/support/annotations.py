"""The first line of a user's module whose annotations name later classes, or imports for type checkers."""

import sys
from typing import Final

FUTURE_IMPORT: Final = "from __future__ import annotations"
USUAL_HEADER: Final = "" if sys.version_info >= (3, 14) else FUTURE_IMPORT
