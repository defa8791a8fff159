# Runs in the guest. It reads scripts from a serial port, one a line in base64, and ends each output with its status.
exec <>/dev/ttyS1 >&0 2>&0
stty raw -echo && echo "@@ 0"
while read -r line; do
  bash -ec "$(base64 -d <<<"$line")" </dev/null 2>&1 | cat
  printf '\n@@ %s\n' "${PIPESTATUS[0]}"
done
