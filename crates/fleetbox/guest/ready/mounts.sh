# shellcheck shell=sh disable=SC2016
# Prints the first path where nothing is mounted, and the end of cloud-init's log.
for path; do
    content=.
    # The initramfs may have mounted an empty directory in the place of the modules.
    [ "$path" != '/lib/modules/$(uname -r)' ] || path=/lib/modules/$(uname -r) content=modules.dep
    mountpoint -q "$path" && { [ $content = . ] || [ -e "$path/$content" ]; } && continue
    echo "nothing is mounted at $path"
    sudo -n tail -n 20 /var/log/cloud-init-output.log
    exit 1
done
