# The image for heads and nodes: docker build -t ftray:0.4.0 .
# Heads, nodes and programs need the same Python minor version: --build-arg PYTHON_VERSION=3.15
ARG PYTHON_VERSION=3.14

FROM python:${PYTHON_VERSION}-slim-bookworm AS build
WORKDIR /src
ENV PIP_CONSTRAINT=.ci/lock/build.txt PIP_BUILD_CONSTRAINT=.ci/lock/build.txt
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
COPY .ci/lock/build.txt .ci/lock/kubernetes.txt .ci/lock/
RUN python -m venv /opt/ftray && /opt/ftray/bin/pip install --use-pep517 --no-deps --require-hashes -r .ci/lock/kubernetes.txt
COPY pyproject.toml README.md LICENSE ./
COPY chaos chaos
COPY ftray ftray
RUN /opt/ftray/bin/pip install --no-deps . && /opt/ftray/bin/pip check

FROM python:${PYTHON_VERSION}-slim-bookworm
# The base image has no bytecode for the standard library, and a read-only container could not cache any.
RUN python -m compileall -q -x '/(test|tests|site-packages)/' "$(python -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')" \
    && useradd --uid 10001 --user-group --home-dir /tmp --no-create-home ftray \
    && install -d -o 10001 -g 10001 /var/lib/ftray
COPY --from=build /opt/ftray /opt/ftray
# Only /tmp is writable in the chart's pods.
ENV PATH=/opt/ftray/bin:$PATH HOME=/tmp PYTHONUNBUFFERED=1
# GKE mounts the GPU driver's libraries and programs here, and does not tell the loader.
ENV PATH=$PATH:/usr/local/nvidia/bin LD_LIBRARY_PATH=/usr/local/nvidia/lib64
WORKDIR /tmp
USER 10001:10001
EXPOSE 6380 8265
CMD ["ftray", "start", "--head", "--block", "--host", "0.0.0.0", "--gcs-dir", "/var/lib/ftray/gcs"]
