#!/bin/sh
# Installs Magnetar in /opt/magnetar, with its users, units, example settings and manual. Existing settings are kept.
# Run it as root. Its folder's grandparent must contain deploy/, docs/, and dist/ with one wheel.
set -eu
cd "$(dirname "$0")/../.."
if [ -d /opt/magnetar/lib ] && [ ! -d /opt/magnetar/lib/python3.14 ]; then
    echo "/opt/magnetar uses an older Python: stop this host's servers, remove that folder, and run this script again" >&2
    exit 1
fi
python3.14 -m venv /opt/magnetar
/opt/magnetar/bin/pip install "$(ls dist/magnetar-*.whl)[server]"
install -D --mode 0644 deploy/systemd/sysusers.conf /usr/lib/sysusers.d/magnetar.conf
install -D --mode 0644 --target-directory /etc/systemd/system deploy/systemd/*.service
for file in deploy/settings/*.toml; do
    [ -e "/etc/magnetar/${file##*/}" ] || install -D --mode 0644 --target-directory /etc/magnetar "$file"
done
cp -r --no-target-directory docs /usr/share/doc/magnetar
systemd-sysusers magnetar.conf
systemctl daemon-reload
