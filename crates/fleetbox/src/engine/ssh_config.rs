//! Owns a VM's entry for the OpenSSH client.

use std::path::Path;

use crate::base::env;
use crate::model::record::VmRecord;
use crate::ssh::keys::KeyKind;
use crate::ssh::shell_word;
use crate::store::paths::Paths;

/// Writes an entry for `ssh_config(5)`. The proxy command passes the connected socket to OpenSSH, so it copies no data;
/// for a client without `ProxyUseFdpass` it copies. It names the state root, because a client may run with any
/// environment. OpenSSH accepts only the pinned host key.
pub(crate) fn ssh_config(record: &VmRecord, paths: &Paths, fleetbox: &Path) -> String {
    let (name, member) = (&record.name, paths.member(&record.id()));
    // ssh replaces `%h` and the like in all of these.
    let plain = |path: &Path| path.display().to_string().replace('%', "%%");
    let keys = KeyKind::of(&record.host_key);
    let quote = |path: &Path| format!("\"{}\"", plain(path));
    format!(
        "Host {name}\n  \
           HostName {name}\n  \
           HostKeyAlias {name}\n  \
           User {user}\n  \
           IdentityFile {identity}\n  \
           IdentitiesOnly yes\n  \
           UserKnownHostsFile {known_hosts}\n  \
           GlobalKnownHostsFile /dev/null\n  \
           StrictHostKeyChecking yes\n  \
           HostKeyAlgorithms {algorithm}\n  \
           ProxyCommand env {home} {fleetbox} proxy {name} %p\n  \
           ProxyUseFdpass yes\n",
        user = record.user,
        algorithm = keys.algorithm(),
        identity = quote(&paths.key(keys.name())),
        known_hosts = quote(&member.known_hosts()),
        home = shell_word(&format!("{}={}", env::HOME, plain(paths.root()))),
        fleetbox = shell_word(&plain(fleetbox)),
    )
}
