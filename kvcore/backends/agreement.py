"""Marks for settings that need the same value on all nodes, as in `namespace: Annotated[str, MUST_AGREE]`.

`kvctl doctor` compares the marked settings. A setting without a mark, such as a port or a timeout, may differ.
"""

from typing import Final

from msgspec import Meta

MUST_AGREE: Final = Meta(extra={"agreement": "required"})
"""Marks a setting that says where the data is. `kvctl doctor` reports different values as an error."""
SHOULD_AGREE: Final = Meta(extra={"agreement": "recommended"})
"""Marks a setting that changes responses, or how long data is kept. `kvctl doctor` warns of different values."""
