"""The advice for a certificate that expires, which errors, warnings and notifications share."""

RENEW_COMMAND = "tenure certs --renew --out ./"
RENEW_ADVICE = f"run '{RENEW_COMMAND}' in the directory that holds ca.key, then copy the new files to each node"
