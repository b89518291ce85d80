"""Writes format2/rare_dtypes.tar.xz, once: python -m tests.released.make_rare_dtypes"""

import shutil
import tempfile
from pathlib import Path

from nnlo.loop.weight_files import save_weights
from nnlo.storage.io.weights import WeightFiles, write_weights
from tests.support.rare_dtypes import Spectral, fit, loop, make

FORMAT2 = Path(__file__).parent / "format2"

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        for train in (fit, loop):
            train(*make(), 1, checkpoint=Path(folder, "files", train.__name__), verbose=False)
        files = Path(folder, "files")
        write_weights(WeightFiles(files / "fit.safetensors", files / "fit.pt"), Spectral())
        save_weights(Spectral(), files / "loop.safetensors", writes=True)
        shutil.make_archive(str(FORMAT2 / "rare_dtypes"), "xztar", folder, "files")
