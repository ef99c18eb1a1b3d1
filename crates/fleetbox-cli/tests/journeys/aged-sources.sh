# shellcheck shell=sh
# Gives a guest two package sources: one with the package `greeting`, and one that answers 404.
mkdir -p /srv/packages/greeting/DEBIAN
cd /srv/packages || exit
printf 'Package: greeting\nVersion: 1\nArchitecture: all\nMaintainer: tests\nDescription: empty\n' >greeting/DEBIAN/control
dpkg-deb -Znone --build greeting
{
    cat greeting/DEBIAN/control
    printf 'Filename: ./greeting.deb\nSize: %s\nSHA256: %.64s\n' "$(wc -c <greeting.deb)" "$(sha256sum greeting.deb)"
} >Packages
printf 'deb [trusted=yes] file:/srv/packages ./\ndeb http://127.0.0.1:8404/debian old-backports main\n' >sources.list
printf 'Dir::Etc::sourcelist "/srv/packages/sources.list";\nDir::Etc::sourceparts "-";\n' >/etc/apt/apt.conf.d/99aged

cat >not-found <<'END'
sed -n '/^\r$/q'
printf 'HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n'
END
cd /etc/systemd/system || exit
printf '[Socket]\nListenStream=127.0.0.1:8404\nAccept=yes\n[Install]\nWantedBy=sockets.target\n' >mirror.socket
printf '[Service]\nExecStart=-/bin/sh /srv/packages/not-found\nStandardInput=socket\n' >mirror@.service
systemctl enable --now mirror.socket
