# The image that the templates in scripts/launch use.
#
#   docker build -t research:latest .                        for NVIDIA GPUs; EXTRA=cuda12 for a V100
#   docker build -t research:latest --build-arg EXTRA=tpu .  for TPUs; EXTRA= for CPUs only
FROM python:3.14-slim

ARG EXTRA=cuda13
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1 PIP_ROOT_USER_ACTION=ignore

# NCCL loads these for InfiniBand and RoCE. Without them, it uses TCP and prints no warning.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends libibverbs1 ibverbs-providers \
    && rm -rf /var/lib/apt/lists/*

# The locked packages come first: Docker reuses these layers when only the code has changed.
WORKDIR /source
COPY requirements/core.txt requirements/dev.txt requirements/remote.txt requirements/
RUN pip install --no-deps -r requirements/core.txt \
    && pip install --no-deps "$(grep '^setuptools==' requirements/dev.txt)"
# s3fs and gcsfs are the extra `remote`. Its lock also lists the tools for tests.
RUN pip install --constraint requirements/remote.txt "jax[$EXTRA]" s3fs gcsfs

COPY pyproject.toml README.md LICENSE ./
COPY configs configs
COPY experiments experiments
COPY scripts/launch scripts/launch
COPY research research
RUN pip install --no-deps --no-build-isolation .

# The templates name configs such as configs/gpt2_124m.py, and write to /runs.
RUN useradd --create-home --uid 1000 research && install --directory --owner research /runs
WORKDIR /home/research
COPY configs configs
USER 1000
ENV PYTHONUNBUFFERED=1
CMD ["research", "--help"]
