# shellcheck shell=sh
# Puts the files back, so that the VM has its identity again.
aside=/run/fleetbox-image
for file in machine-id hostname hosts; do
    [ ! -e $aside/$file ] || cat $aside/$file > /etc/$file
done
[ ! -e $aside/dbus ] || cp -a $aside/dbus /var/lib/dbus/machine-id
rm -rf $aside
