# The sidecar's image: the first stage has an installer and makes a virtual environment. The image has only Python and that.
# The target `chaos` is the same with the chaos suite; chaos/compose.yaml runs it.
#
#   docker build -t tenure .
#   docker run --rm --pull never --stop-timeout 30 -v tenure-data:/var/lib/tenure -v tenure-socket:/run/tenure tenure serve --single
#
# All stages must come from images with the same Python at the same path.
# Any Debian-like base with Python 3.11+ and libstdc++6 does.
ARG BASE=python:3.13-slim
ARG BUILD_BASE=${BASE}

FROM ${BUILD_BASE} AS build
WORKDIR /src
RUN python3 -m venv /opt/build && python3 -m venv --without-pip /opt/tenure
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
# Only this step downloads. Build isolation is off, because it would fetch build tools that are not locked.
COPY deploy/image/build.txt deploy/image/requirements.txt /locks/
RUN /opt/build/bin/pip install -q --require-hashes -r /locks/build.txt \
    && /opt/build/bin/pip wheel -q --require-hashes --no-build-isolation -w /wheels -r /locks/requirements.txt
COPY clients/python/src /src/clients/python/src
COPY docs/operate/on-call.md docs/operate/runbook-sidecars.md docs/operate/runbook-jobs.md /src/docs/operate/
COPY examples /src/examples
COPY sidecar /src/sidecar
COPY pyproject.toml LICENSE /src/
RUN /opt/build/bin/pip wheel -q --no-index --no-deps --no-build-isolation -w /wheels /src \
    && /opt/build/bin/pip --python /opt/tenure/bin/python install -q --no-index -f /wheels "$(ls /wheels/tenure_sidecar-*.whl)[otel]" \
    && /opt/tenure/bin/python -m compileall -q /opt/tenure/lib
COPY deploy/image/serve-or-wait.sh /serve-or-wait
# The checkout's umask may have shut out the image's user.
RUN chmod 0755 /serve-or-wait

FROM ${BASE} AS installed
ARG UID=10001
ARG GID=10001
# Group 0 may write both directories, for platforms that assign an arbitrary user id, such as OpenShift.
# The socket's own mode decides who may connect.
RUN printf 'tenure:x:%s:%s::/var/lib/tenure:/usr/sbin/nologin\n' "$UID" "$GID" >> /etc/passwd \
    && printf 'tenure:x:%s:\n' "$GID" >> /etc/group \
    && mkdir -p /var/lib/tenure /run/tenure \
    && chown "$UID:0" /var/lib/tenure /run/tenure \
    && chmod 0770 /var/lib/tenure && chmod 0775 /run/tenure
# The base's installers go: nothing here can fetch or build code. Its library is compiled here, as the official images come
# without bytecode and the user cannot write any: each start would take a second more.
RUN library="$(python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')" \
    && rm -rf /usr/local/bin/pip* /usr/share/python-wheels "$library/ensurepip" "$library"/site-packages/* \
    && python3 -m compileall -q -x '/(test|tests|idlelib|lib2to3)/' "$library"
COPY --from=build /opt/tenure /opt/tenure
ENV PATH=/opt/tenure/bin:$PATH \
    PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
USER ${UID}:${GID}
# A base that lacks a library fails here, and not when the first container starts.
RUN python3 -c 'import grpc, sqlite3, ssl'

FROM installed AS chaos
COPY examples/__init__.py examples/ledger.py /opt/suite/examples/
COPY chaos /opt/suite/chaos
ENV PYTHONPATH=/opt/suite
# Anybody may write there: who owns the report's folder runs the suite.
WORKDIR /tmp
ENTRYPOINT ["python3", "-m", "chaos"]
CMD ["live", "--help"]

FROM installed
COPY --from=build /serve-or-wait /usr/local/bin/
ENV TENURE_DATA_DIR=/var/lib/tenure \
    TENURE_HTTP_LISTEN=127.0.0.1:8321
# Agents share /run/tenure. The socket for operators lies with the data: docker exec CONTAINER tenure status
VOLUME ["/var/lib/tenure", "/run/tenure"]
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=30s --timeout=10s --start-period=10m CMD ["python3", "-m", "sidecar.alive"]
ENTRYPOINT ["tenure"]
CMD ["serve"]
