"""Guesses whether the first word of a crontab command is a user name, as in /etc/crontab.

The file may come from another machine, whose users and programs are unknown here. This module therefore only reports
evidence, and the person who runs the import decides.
"""

from __future__ import annotations

import pwd
import re
import shutil
from functools import cache

# User names that are common in system crontabs and are not also names of programs.
_ACCOUNTS = """
root www-data nobody ubuntu debian ec2-user centos fedora rocky almalinux vagrant azureuser opc bitnami apache
nagios munin smmsp logcheck zabbix jenkins gitlab-runner
"""
# Programs that take a path or another program as their argument, and may not be installed on the importing machine.
_PROGRAMS = """
    . [ [[ ( { ! : sh bash dash ash zsh ksh csh tcsh fish cd test if for while case set export source exec eval command
    env nice ionice chrt taskset time timeout nohup setsid flock lockrun lckdo solo chronic cronic cronlock run-one
    run-this-one run-parts sudo su doas gosu runuser setpriv chroot nsenter unshare systemd-run systemd-cat
    systemd-inhibit systemctl service caffeinate strace xargs xvfb-run logger sleep echo printf true false python ruby
    perl php node nodejs java lua tclsh rscript julia deno bun npm npx yarn pnpm pip pipx uv uvx poetry pipenv conda
    go cargo make rake bundle rails artisan composer wp drush manage.py django-admin celery flask gunicorn docker podman
    kubectl helm docker-compose find ls cat tac head tail grep egrep sed awk gawk mawk cut sort touch rm rmdir mkdir mv
    cp ln chmod chown chgrp du df stat tar gzip gunzip zcat bzip2 xz zip unzip zstd 7z rsync rclone scp sftp ssh curl
    wget aws gcloud gsutil az s3cmd restic borg duplicity rsnapshot tarsnap mysql mysqldump mysqladmin mariadb
    mariadb-dump psql pg_dump pg_dumpall vacuumdb pg_basebackup mongodump redis-cli sqlite3 git svn hg mail mailx mutt
    sendmail certbot acme.sh logrotate savelog updatedb fstrim ntpdate hwclock sync man apt apt-get yum dnf snap
    freshclam clamscan tmpwatch tmpreaper convert ffmpeg wall notify-send screen tmux crontab kill pkill killall
"""
ACCOUNTS = frozenset(_ACCOUNTS.split())
PROGRAMS = frozenset(_PROGRAMS.split())
# The start of a path, or of a shell variable that may expand to one.
_PATH = re.compile(r"""["']?(?:~?/|\.{1,2}/|\$)""")
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]*\$?")
_VERSION = re.compile(r"[\d.]+\Z")
_ROOT_UID = 0
_FIRST_REGULAR_UID = 1_000


@cache
def is_user(name: str) -> bool:
    return _find_uid(name) is not None


def _find_uid(name: str) -> int | None:
    try:
        return pwd.getpwnam(name).pw_uid
    except (KeyError, ValueError):
        return None


@cache
def is_program(word: str) -> bool:
    plain = word.lower()
    return plain in PROGRAMS or _VERSION.sub("", plain) in PROGRAMS or shutil.which(word) is not None


def sign_of_user(word: str, rest: str) -> str:
    """Return the evidence that a command's first word is a user name, or "" if there is none."""
    # A user name would be followed by a program, not by an option or by nothing.
    if not rest or rest.startswith("-") or not _NAME.fullmatch(word):
        return ""
    if word in ACCOUNTS:
        return "Many machines have such a user."
    if is_program(word):
        return ""
    uid = _find_uid(word)
    # Ignore system accounts, whose names often look like commands: backup, news, games.
    if uid is not None and (uid == _ROOT_UID or uid >= _FIRST_REGULAR_UID):
        return "This machine has such a user, and no such program."
    following = rest.split()[0]
    if _PATH.match(following) or is_program(following):
        return "This machine has no such program, and a command seems to follow."
    return ""
