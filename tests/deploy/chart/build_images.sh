#!/usr/bin/env bash
# build_images.sh DIRECTORY: write the images of `make test-pods` to tenure.tar and pause.tar there.
# BASE names the base image. By default ../build_base.sh makes one with the Dockerfile's Python, so no image registry is needed.
set -euo pipefail
out=$(realpath -m "$1")
cd "$(dirname "$0")/../../.."

[ "$(uname -s) $(id -u)" = "Linux 0" ] || { echo "make test-pods needs Linux and root, to create namespaces" >&2 && exit 2; }
missing=()
need() { command -v "$1" >/dev/null || missing+=("${2:-$1}"); }
for program in buildah catatonit containerd crun; do need $program; done
need ip iproute2
need /usr/lib/cni/bridge containernetworking-plugins
[ -n "${BASE:-}" ] || need mmdebstrap
if [ ${#missing[@]} -gt 0 ]; then
  echo "make test-pods needs more system packages. On Debian, run: apt-get install ${missing[*]}" >&2
  exit 2
fi

mkdir -p "$out"
rm -f "$out"/*.tar
export BUILDAH_ISOLATION=chroot BUILDAH_FORMAT=docker

# from_scratch IMAGE FILE OPTION...: make an image of one program or archive.
from_scratch() {
  local draft
  draft=$(buildah from scratch)
  buildah add --quiet "$draft" "$2" /
  buildah config "${@:3}" "$draft"
  buildah commit --quiet --rm "$draft" "$1" >/dev/null
}

python=$(sed -n 's/^ARG BASE=python:\([0-9.]*\).*/\1/p' Dockerfile)
base=${BASE:-localhost/tenure-base:$python}
if [ -z "${BASE:-}" ] && ! buildah inspect --type image "$base" >/dev/null 2>&1; then
  archive=$(tests/deploy/build_base.sh "$python")
  from_scratch "$base" "$archive" --env PATH=/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin
fi
from_scratch "docker-archive:$out/pause.tar:localhost/pause:1" "$(realpath "$(command -v catatonit)")" --entrypoint '["/catatonit", "-P"]'

# pip in the build follows PIP_INDEX_URL and PIP_CERT. Mounts keep both out of the image.
settings=$(mktemp)
trap 'rm "$settings"' EXIT
printf '%s\n' '[global]' "${PIP_INDEX_URL:+index-url=$PIP_INDEX_URL}" "${PIP_CERT:+cert=/etc/pip.pem}" >"$settings"
version=$(sed -n 's/^appVersion: //p' deploy/helm/tenure/Chart.yaml | tr -d '"')
echo "building tenure:$version on $base"
buildah build --quiet --build-arg "BASE=$base" --tag "docker-archive:$out/tenure.tar:tenure:$version" \
  --volume "$settings:/etc/pip.conf:ro" ${PIP_CERT:+--volume "$PIP_CERT:/etc/pip.pem:ro"} .
