"""The names of files for what users have named: runs, graphs and metrics."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable
from hashlib import blake2b

#: File systems allow 255 bytes, and prefixes and extensions need some of them.
MAX_BYTES = 200
#: Further characters that the file name of a metric keeps: the colon of `file.py:function`.
METRIC_CHARACTERS = ":"


def slug(name: str, keep: str = "") -> str:
    """The name with _ for all but letters, digits, `.=+-` and the characters in `keep`, as a file name."""
    return re.sub(rf"[^\w.=+\-{re.escape(keep)}]+", "_", name).strip("_.") or "run"


def truncate(name: str) -> str:
    """The first MAX_BYTES bytes of the name, in whole characters."""
    return name.encode()[:MAX_BYTES].decode(errors="ignore")


def file_stems(names: Iterable[str], keep: str = "") -> dict[str, str]:
    """Give each name a file name of its own, without an extension, whatever the order of the names.

    It is the name's `slug`. A hash of the name is appended if that is too long, or if another name has the same one on
    a file system that ignores case.
    """
    stems = {name: slug(name, keep) for name in names}
    folded = {name: unicodedata.normalize("NFD", stem).casefold() for name, stem in stems.items()}
    uses = Counter(folded.values())
    for name, stem in stems.items():
        if uses[folded[name]] > 1 or stem != truncate(stem):
            digest = blake2b(name.encode(errors="surrogatepass"), digest_size=6).hexdigest()
            stems[name] = f"{truncate(stem)}-{digest}"
    return stems
