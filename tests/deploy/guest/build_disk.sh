#!/usr/bin/env bash
# Writes the disk, kernel and initrd of `make test-guest` to build/guest.
# The guest has no network card and is slow, so all downloads and the installation of the wheel happen here.
set -euo pipefail
cd "$(dirname "$0")/../../.."
out=$PWD/build/guest
root=$out/draft
umask 022

[ "$(uname -sm) $(id -u)" = "Linux x86_64 0" ] || { echo "make test-guest needs Linux on x86-64, and root for chroot" >&2 && exit 2; }
for program in mmdebstrap mke2fs qemu-system-x86_64; do
  command -v $program >/dev/null && continue
  echo "make test-guest needs $program. On Debian, run: apt-get install mmdebstrap e2fsprogs qemu-system-x86" >&2
  exit 2
done

# inside DIRECTORY SCRIPT: run a script in a root file system. pip follows PIP_INDEX_URL and PIP_CERT.
inside() {
  cp /etc/hosts /etc/resolv.conf "$1/etc/"
  [ -z "${PIP_CERT:-}" ] || cp "$PIP_CERT" "$1/etc/pip.pem"
  # The removed variables name files of this machine.
  env -u PIP_FIND_LINKS -u REQUESTS_CA_BUNDLE -u CURL_CA_BUNDLE \
    PATH=/usr/local/bin:/usr/sbin:/usr/bin PIP_NO_CACHE_DIR=1 ${PIP_CERT:+PIP_CERT=/etc/pip.pem} \
    chroot "$1" sh -ec "$2"
  rm -f "$1/etc/pip.pem"
  : >"$1/etc/resolv.conf"
  echo "127.0.0.1 localhost guest" >"$1/etc/hosts"
}

rm -rf "$root" "$out/base" "$out/disk.img"
mkdir -p "$root/kit/src" "$out/base"
if [ ! -f "$out/debian.tar" ]; then
  echo "making the guest's root file system"
  mmdebstrap --quiet --variant=essential --include=linux-image-cloud-amd64,systemd-sysv,udev,dbus,kmod \
    --include=docker.io,apparmor,iptables,iproute2,procps,passwd,curl,python3,python3-venv,libstdc++6 bookworm "$out/part.tar"
  mv "$out/part.tar" "$out/debian.tar"
fi
tar -xf "$out/debian.tar" -C "$root"
git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T - | tar -xC "$root/kit/src"
install -D .venv/compose/bin/docker-compose "$root/usr/local/lib/docker/cli-plugins/docker-compose"
install -m 644 tests/deploy/guest/{records.py,shell.sh,slow.yaml} "$root/kit/"
printf '%s\n' '[Service]' User=root WorkingDirectory=/kit 'ExecStart=bash shell.sh' '[Install]' WantedBy=multi-user.target \
  >"$root/etc/systemd/system/shell.service"

echo "installing the sidecar"
inside "$root" '
  python3 -m venv /opt/tenure && /opt/tenure/bin/pip install -q /kit/src
  ln -s /opt/tenure/bin/tenure /usr/local/bin/ && useradd --system tenure
  useradd app && usermod --append --groups tenure app
  echo guest >/etc/hostname
  systemctl -q enable shell
  systemctl -q disable docker.service docker.socket containerd
  systemctl -q mask getty.target timers.target'

echo "adding the packages that the Dockerfiles install to their base"
archive=$(tests/deploy/build_base.sh "$(sed -n 's/^ARG BASE=python:\([0-9.]*\).*/\1/p' Dockerfile)")
tar -xf "$archive" -C "$out/base"
cp deploy/image/{build,requirements}.txt "$out/base/tmp/"
inside "$out/base" 'for lock in build requirements; do python3 -m pip download -q -d /wheels -r /tmp/$lock.txt; done'
printf '%s\n' '[global]' no-index=true find-links=/wheels >"$out/base/etc/pip.conf"
tar -cf "$root/kit/base.tar" -C "$out/base" .

cp "$root"/boot/vmlinuz-* "$out/kernel"
cp "$root"/boot/initrd.img-* "$out/initrd"
mke2fs -q -t ext4 -E lazy_itable_init=0 -d "$root" "$out/disk.img" 8G
rm -rf "$root" "$out/base"
