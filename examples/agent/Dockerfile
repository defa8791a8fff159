# An agent's image. Build it in the checkout: docker build -f examples/agent/Dockerfile .
FROM python:3.13-slim

# The client is on no package index. In your own project, copy its wheel from `make dist`, and install that.
COPY clients/python /src/client
RUN python3 -m pip install --no-cache-dir /src/client

COPY --chown=1000 examples/agent/poller.py /poller.py
# Without a terminal, Python would buffer what the agent prints.
ENV PYTHONUNBUFFERED=1
# Any user works, if the container joins the group of the sidecar's socket.
USER 1000:1000
# No shell is in between, so the agent receives SIGTERM and steps down.
CMD ["python3", "/poller.py"]
