#!/bin/sh
# Copies what the image needs into a directory: esker, Python, their shared libraries, and a shell
# with a few tools. Keeping the rest of the base image would double its size.
set -eu
image=$1
python=$(command -v python3)
library=$(python3 -c 'import os; print(os.path.dirname(os.__file__))')
# `kubectl cp` needs tar.
programs=$(for name in sh cat chown cp df du env id ls mkdir mv rm sleep tar; do command -v "$name"; done)

# Parts of the standard library that a member does not use.
cd "$library"
rm -rf config-* ensurepip idlelib lib2to3 pydoc_data site-packages test tkinter turtledemo
# The member's user cannot write bytecode caches, so it would otherwise recompile on every start.
python3 -m compileall -q .

# The descriptions of AWS services other than S3 and those that issue credentials, the backend of
# zstandard for PyPy, and the sources of compiled extensions.
cd /opt/esker/lib/python3*/site-packages
find botocore/data -mindepth 1 -maxdepth 1 -type d \
    ! -name s3 ! -name signin ! -name sso ! -name sso-oidc ! -name sts -exec rm -r {} +
rm zstandard/_cffi.*
find . -type f \( -name '*.c' -o -name '*.pxd' -o -name '*.pyi' -o -name '*.pyx' \) -delete
cd /

mkdir -p "$image/var/lib/esker" "$image/usr/bin" "$image/usr/local/bin"
install -d -m 1777 "$image/tmp"
ln -s usr/bin "$image/bin"
cp -a --parents /opt/esker "$library" "$python"* /etc/ssl /etc/passwd /etc/group "$image"
cp -L $programs "$image/usr/bin"
# etcd's programs, at the paths that they have in its image.
ln -s /opt/esker/bin/esker "$image/usr/local/bin/etcd"
ln -s /opt/esker/bin/eskerctl "$image/usr/local/bin/etcdctl"
ln -s /opt/esker/bin/eskerctl "$image/usr/local/bin/etcdutl"
find /opt/esker "$library" -name '*.so*' -type f >/tmp/libraries
# ldd prints "name => path (address)", or just the path for the dynamic loader.
xargs ldd $programs "$python" </tmp/libraries 2>/dev/null |
    awk '/=> \// {print $3} /^\t\// {print $1}' | sort -u |
    xargs cp -L --parents -t "$image"
cp -L --parents /etc/ld.so.cache /etc/os-release "$image"
