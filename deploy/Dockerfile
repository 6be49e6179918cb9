# rotator in a container: a virtual environment from the lock file on a slim Python, run by nobody in particular.
#
#   docker build -f deploy/Dockerfile -t openrouter-rotator .
#
# It is built in the project's root. A release gives the base's digest, the version and the commit as arguments.
ARG BASE=docker.io/library/python:3.15.3-slim-trixie

# ------------------------------------------------------------------ everything that only building needs
FROM ${BASE} AS build

ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore PYTHONDONTWRITEBYTECODE=1
WORKDIR /src

# Every distribution is in a lock, with its hash; wheels only, so that nothing is compiled. The environment
# itself has no pip.
COPY requirements/build.txt requirements/run.txt requirements/
RUN python3 -m venv /opt/build \
    && /opt/build/bin/python -m pip install --require-hashes --only-binary :all: -r requirements/build.txt \
    && python3 -m venv --without-pip /opt/rotator \
    && /opt/build/bin/python -m pip --python /opt/rotator/bin/python install \
        --no-compile --require-hashes --only-binary :all: -r requirements/run.txt

COPY pyproject.toml README.md LICENSE config.example.toml ./
COPY rotator rotator
COPY deploy deploy
COPY docs docs
COPY examples examples
# Compiled now, as the root file system is read-only later; by content, so that no time stamp gets into a file.
RUN SOURCE_DATE_EPOCH=0 /opt/build/bin/hatchling build -t wheel -d /tmp/wheel \
    && /opt/build/bin/python -m pip --python /opt/rotator/bin/python install \
        --no-compile --no-deps --no-index --find-links /tmp/wheel openrouter-rotator \
    && /opt/rotator/bin/python deploy/sbom.py requirements/run.txt > /opt/rotator/sbom.cdx.json \
    && find /opt/rotator/bin -type f ! -name rotator -delete \
    && /opt/rotator/bin/python -m compileall -q --invalidation-mode unchecked-hash /opt/rotator/lib

# ------------------------------------------------------------------ a simulated OpenRouter, for compose/ only
FROM build AS sandbox

USER 10001:10001
ENTRYPOINT ["/opt/rotator/bin/rotator", "sandbox"]

# ------------------------------------------------------------------ what runs; the target if none is named
FROM ${BASE} AS rotator

ARG BASE
ARG VERSION=unknown
ARG REVISION=unknown
LABEL org.opencontainers.image.title="openrouter-rotator" \
      org.opencontainers.image.description="Rotates OpenRouter API keys on a schedule and publishes them to .env files or HashiCorp Vault" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}" \
      org.opencontainers.image.base.name="${BASE}"

COPY --from=build /opt/rotator /opt/rotator

ENV PATH=/opt/rotator/bin:/usr/local/bin:/usr/bin:/bin \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    ROTATOR_CONFIG=/etc/rotator/config.toml

# A number, so that Kubernetes can see that it is not root. No such user is needed in the image, nor a home.
USER 10001:10001
WORKDIR /
EXPOSE 9464
ENTRYPOINT ["rotator"]
CMD ["run"]
