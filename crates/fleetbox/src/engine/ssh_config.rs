//! Owns a VM's entry for the OpenSSH client.

use std::path::Path;

use crate::base::env;
use crate::model::record::VmRecord;
use crate::ssh::keys::KeyKind;
use crate::ssh::shell_word;

/// Writes an entry for `ssh_config(5)`. The proxy command passes the connected socket to OpenSSH, so it copies no data;
/// for a client without `ProxyUseFdpass` it copies. It names the state directory, because a client may run with any
/// environment. OpenSSH accepts only the pinned host key.
pub(crate) fn ssh_config(
    record: &VmRecord,
    [identity, known_hosts, fleetbox]: [&Path; 3],
    (variable, value): (&str, &Path),
) -> String {
    // The stream to another host lasts only as long as the proxy command.
    let (name, passes) = (&record.name, if variable == env::HOME { "yes" } else { "no" });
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
           ProxyUseFdpass {passes}\n",
        user = record.user,
        algorithm = keys.algorithm(),
        identity = quote(identity),
        known_hosts = quote(known_hosts),
        home = shell_word(&format!("{variable}={}", plain(value))),
        fleetbox = shell_word(&plain(fleetbox)),
    )
}
