//! Formats the `ssh_config(5)` entry with which the OpenSSH client can log in to a VM.

use std::path::Path;

use crate::base::env;
use crate::model::record::VmRecord;
use crate::ssh::keys::KeyKind;
use crate::ssh::shell_word;

/// Formats the VM's entry. OpenSSH connects through `fleetbox proxy`, and accepts only the host key that fleetbox
/// generated for the VM. The entry asks for that key's algorithm, because the guest may have other keys too.
///
/// The client may run with any environment, so the proxy command sets `variable` to `value` itself. That is
/// `FLEETBOX_HOME` for a local engine, and `FLEETBOX_HOST` for a remote one.
pub(crate) fn ssh_config(
    record: &VmRecord,
    [identity, known_hosts, fleetbox]: [&Path; 3],
    (variable, value): (&str, &Path),
) -> String {
    let name = &record.name;
    let key_kind = KeyKind::of(&record.host_key);

    // With `ProxyUseFdpass`, the proxy hands its connected socket to OpenSSH and exits, so it copies no data. A
    // connection to a remote host only lasts as long as the proxy process, so there the proxy has to stay and copy. It
    // also copies for a client that lacks the option.
    let use_fdpass = if variable == env::HOME { "yes" } else { "no" };

    // ssh expands tokens such as `%h` in all of these paths.
    let escape = |path: &Path| path.display().to_string().replace('%', "%%");
    let quote = |path: &Path| format!("\"{}\"", escape(path));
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
           ProxyUseFdpass {use_fdpass}\n",
        user = record.user,
        algorithm = key_kind.algorithm(),
        identity = quote(identity),
        known_hosts = quote(known_hosts),
        home = shell_word(&format!("{variable}={}", escape(value))),
        fleetbox = shell_word(&escape(fleetbox)),
    )
}
