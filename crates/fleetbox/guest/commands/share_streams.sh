# shellcheck shell=sh
# Runs a command after opening its pipes to all users. They belong to the login, so another user could not open /dev/stdout.
for stream in /dev/fd/0 /dev/fd/1 /dev/fd/2; do
    [ ! -p $stream ] || chmod -f a+rw $stream
done
exec "$@"
