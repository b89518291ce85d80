import platform

from setuptools import Extension, find_packages, setup

# A plain C library that nnlo.tensors.fused loads if it is there: an installation without a C compiler does without it.
FUSED = Extension(
    "nnlo.tensors._fused4",
    ["nnlo/tensors/fused.c"],
    extra_compile_args=["-O3", "-mavx2", "-mfma", "-ffp-contract=off", "-fno-math-errno", "-fno-trapping-math"],
    optional=True,
)

setup(
    packages=[*find_packages(include=["nnlo", "nnlo.*"]), "nnlo.drivers", "nnlo.models"],
    package_dir={"nnlo": "nnlo", "nnlo.drivers": "drivers", "nnlo.models": "models"},
    ext_modules=[FUSED] if platform.machine() == "x86_64" else [],
)
