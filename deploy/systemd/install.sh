#!/bin/sh
# Installs Magnetar in /opt/magnetar, with its users, units, example settings and manual. Existing settings are kept.
# Run it as root. Its folder's grandparent must contain deploy/, docs/, and dist/ with one wheel.
set -eu
cd "$(dirname "$0")/../.."
python3 -m venv /opt/magnetar
/opt/magnetar/bin/pip install "$(ls dist/magnetar-*.whl)[server]"
install -D --mode 0644 deploy/systemd/sysusers.conf /usr/lib/sysusers.d/magnetar.conf
install -D --mode 0644 --target-directory /etc/systemd/system deploy/systemd/*.service
for file in deploy/settings/*.toml; do
    [ -e "/etc/magnetar/${file##*/}" ] || install -D --mode 0644 --target-directory /etc/magnetar "$file"
done
cp -r --no-target-directory docs /usr/share/doc/magnetar
systemd-sysusers magnetar.conf
systemctl daemon-reload
