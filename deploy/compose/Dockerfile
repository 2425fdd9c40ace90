# The image of kvcore. It runs nodes (`serve`, the default), workers (`worker`) and every other command of kvctl.
# Build it from the root of the repository: docker build -f deploy/compose/Dockerfile .
ARG PYTHON_IMAGE=python:3.15-slim-trixie
ARG NODEJS_IMAGE=node:26-trixie-slim

# The editor of the console. Node.js is only in this stage.
FROM ${NODEJS_IMAGE} AS editor
WORKDIR /source/scripts/codemirror
COPY scripts/codemirror ./
RUN npm run build

FROM ${PYTHON_IMAGE} AS build
ENV PIP_CONSTRAINT=/source/constraints.txt PIP_BUILD_CONSTRAINT=/source/build-constraints.txt
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
WORKDIR /source
COPY constraints.txt LICENSE pyproject.toml README.md ./
COPY kvcore kvcore
COPY plugins plugins
COPY scripts/codemirror scripts/codemirror
COPY --from=editor /source/kvcore/http/static/codemirror kvcore/http/static/codemirror
COPY examples/audit examples/audit
COPY extra-packages extra-packages
COPY deploy/compose/image/check_packages.sh ./
# Plugins to install, separated by spaces: see docs/extend/deploy-plugins.md.
ARG EXTRA_PACKAGES=
# In a package registry, the name kvcore may be somebody else's. So one command installs kvcore and the plugins, and this
# constraint is for a plugin that needs kvcore while it is built. In constraints.txt, that line would crash pip 25.
RUN sh check_packages.sh && { cat constraints.txt && echo 'kvcore @ file:///source'; } >build-constraints.txt
# The environment has no pip, so no package can be added later. Bytecode is compiled now because the file system is read-only later.
# constraints.txt pins all versions. pip would also succeed without the editor, so `ls` checks for it.
# The shell splits EXTRA_PACKAGES into words, and `set -f` keeps it from taking [extras] for a pattern.
# hadolint ignore=DL3013,SC2086
RUN set -f && python -m venv --without-pip /opt/kvcore \
    && pip --python /opt/kvcore/bin/python install --compile --only-binary=:all: \
        ".[deploy,embedded,encryption,jsonschema,jwt,otel,production]" $EXTRA_PACKAGES \
    && set +f && ls /opt/kvcore/lib/python*/site-packages/kvcore/http/static/codemirror/codemirror.js

# COPY keeps the modes of the clone. With umask 077, only root could read these files.
FROM ${PYTHON_IMAGE} AS files
COPY deploy /deploy
RUN chmod -R a+rX,go-w /deploy

FROM ${PYTHON_IMAGE} AS image
ARG VERSION=0.9.0
ARG REVISION=unknown
LABEL org.opencontainers.image.title="kvcore" \
    org.opencontainers.image.description="A key-value service with a REST API over a cache, a write queue and a store" \
    org.opencontainers.image.licenses="Apache-2.0" \
    org.opencontainers.image.version="${VERSION}" \
    org.opencontainers.image.revision="${REVISION}"

# The user has a fixed number, because Kubernetes cannot tell from a name that a user is not root.
RUN groupadd --gid 10001 kvcore \
    && useradd --uid 10001 --gid 10001 --no-log-init --home-dir /var/lib/kvcore --create-home --shell /usr/sbin/nologin kvcore
COPY --from=files /deploy/compose/image/kvcore.toml /etc/kvcore/kvcore.toml
COPY --from=files /deploy/compose/image/is_ready.py /opt/kvcore/is_ready.py
COPY --from=build /opt/kvcore /opt/kvcore

ENV PATH=/opt/kvcore/bin:${PATH} \
    KVCORE_CONFIG=/etc/kvcore/kvcore.toml \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1
USER 10001:10001
WORKDIR /var/lib/kvcore
EXPOSE 8000 8001
HEALTHCHECK --interval=10s --timeout=10s --start-period=300s --retries=3 CMD ["python", "-I", "/opt/kvcore/is_ready.py"]
ENTRYPOINT ["kvctl"]
CMD ["serve"]

# The image of the Compose stack also has its settings and jobs, so a change to them makes a new image.
FROM image AS stack
COPY --from=files /deploy /opt/stack/deploy
COPY --from=files /deploy/compose/kvcore.toml /etc/kvcore/kvcore.toml
ENV PYTHONPATH=/opt/stack

# The default target.
FROM image
