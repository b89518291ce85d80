"""TrainingDriver on a host with the stand-in; each rank prints its counts at the end."""

import atexit
import json
import sys

from nnlo.drivers.TrainingDriver import main
from tests.support.standin import COUNT

atexit.register(lambda: print("COUNT", json.dumps(COUNT), file=sys.stderr))
main()
