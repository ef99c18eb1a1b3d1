//! Finds the cluster that a VM is in, or should be created in.
//!
//! A VM's directory is inside its cluster's directory, but users refer to a VM by its name alone. The name suggests a
//! cluster (`web-2` is probably in `web`), but a VM with any name can be in any cluster. So names must be unique across
//! the state directory, and no other file may infer a cluster from a VM's name. Nothing here creates anything but a
//! lock.

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::text::nearest;
use crate::model::record::VmRecord;
use crate::model::spec::Name;
use crate::store::lock::{self, Lock};
use crate::store::paths::Paths;
use crate::store::record;

/// Reads the record of the VM with this name, or returns `None` if there is no such VM.
pub(crate) fn find(paths: &Paths, vm: &Name) -> Result<Option<VmRecord>> {
    let Some(cluster) = cluster_of(paths, vm)? else { return Ok(None) };
    let cluster = paths.cluster(&cluster);
    // This can still return `None`, because the VM may be removed at any time.
    VmRecord::read(&cluster.member(vm))
}

/// The cluster whose directory contains a VM with this name. The VM's record is not read, so it may be damaged.
pub(crate) fn cluster_of(paths: &Paths, vm: &Name) -> Result<Option<Name>> {
    // Try the cluster that the name suggests first, which usually avoids listing all clusters.
    let likely = vm.likely_cluster();
    if contains_vm(paths, &likely, vm)? {
        return Ok(Some(likely));
    }
    for cluster in record::clusters(paths)? {
        if contains_vm(paths, &cluster, vm)? {
            return Ok(Some(cluster));
        }
    }
    Ok(None)
}

fn contains_vm(paths: &Paths, cluster: &Name, vm: &Name) -> Result<bool> {
    let config = paths.cluster(cluster).member(vm).config();
    match config.try_exists() {
        // A file is in the place of a directory, so there are no VMs here. A start will report the problem.
        Err(e) if e.kind() == std::io::ErrorKind::NotADirectory => Ok(false),
        exists => exists.map_err(|e| Error::io("find", &config, e)),
    }
}

/// Chooses the cluster in which to start a VM. An existing VM stays in its cluster, and requesting a different one is a
/// conflict. A new VM goes into the `requested` cluster, or else the one that its name suggests.
pub(crate) fn cluster_for(paths: &Paths, vm: &Name, requested: Option<&Name>) -> Result<Name> {
    match (cluster_of(paths, vm)?, requested) {
        (Some(existing), Some(requested)) if existing != *requested => {
            Err(name_conflict(vm, requested, &existing))
        }
        (Some(existing), _) => Ok(existing),
        (None, Some(requested)) => Ok(requested.clone()),
        (None, None) => Ok(vm.likely_cluster()),
    }
}

/// Checks that no other cluster contains a VM with this name. The caller must hold the returned lock until it has
/// created the VM, and no longer, since all clusters share that lock.
pub(crate) fn claim(paths: &Paths, vm: &Name, cluster: &Name) -> Result<Lock> {
    // Check under the lock. Otherwise two clusters could both find the name free, and both create the VM.
    let names_lock = lock::lock_briefly(&paths.names_lock())?;
    match cluster_of(paths, vm)? {
        Some(existing) if existing != *cluster => Err(name_conflict(vm, cluster, &existing)),
        _ => Ok(names_lock),
    }
}

fn name_conflict(vm: &Name, requested: &Name, existing: &Name) -> Error {
    Error::new(
        ErrorKind::Conflict,
        format!("the VM cannot start in the cluster {requested} because the cluster {existing} already has a VM with this name"),
    )
    .vm(vm.as_str())
    .hint(format!("choose another name, or run `fleetbox rm {vm}` first"))
}

/// The error for an unknown VM name. Its hint suggests the most similar existing name.
pub(crate) fn not_found(paths: &Paths, name: &Name) -> Error {
    let records = record::all(paths).unwrap_or_default().into_iter().flatten();
    let known: Vec<String> = records.map(|record| record.name.to_string()).collect();
    let hint = match nearest(name.as_str(), known.iter().map(String::as_str)) {
        Some(nearest) => format!("did you mean {nearest}? `fleetbox ls` lists all VMs"),
        None if known.is_empty() => "there are no VMs".to_owned(),
        None => "`fleetbox ls` lists all VMs".to_owned(),
    };
    Error::new(ErrorKind::NotFound, format!("no VM named \"{name}\"")).vm(name.as_str()).hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    /// A state directory with these members, each named as `cluster/vm`.
    fn root(members: &[&str]) -> (tempfile::TempDir, Paths) {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::at(dir.path()).unwrap();
        for member in members {
            let member = paths.clusters().join(member);
            std::fs::create_dir_all(&member).unwrap();
            std::fs::write(member.join("config.json"), "{}").unwrap();
        }
        (dir, paths)
    }

    #[test]
    fn a_member_is_found_by_its_number_and_by_its_name() {
        let (_dir, paths) = root(&["node/node-1", "shop/db", "shop/web", "other/node-2"]);
        for (vm, cluster) in [("node-1", "node"), ("db", "shop"), ("node-2", "other")] {
            assert_eq!(cluster_of(&paths, &name(vm)).unwrap(), Some(name(cluster)), "{vm}");
            assert_eq!(cluster_for(&paths, &name(vm), None).unwrap(), name(cluster), "{vm}");
        }
        assert_eq!(cluster_of(&paths, &name("shop")).unwrap(), None, "a cluster is no VM");
        assert_eq!(cluster_for(&paths, &name("new-3"), None).unwrap(), name("new"));
        assert_eq!(cluster_for(&paths, &name("new"), Some(&name("shop"))).unwrap(), name("shop"));
    }

    #[test]
    fn a_name_of_another_cluster_is_a_conflict_that_names_both() {
        let (_dir, paths) = root(&["shop/db"]);
        let refused = cluster_for(&paths, &name("db"), Some(&name("lab"))).unwrap_err();
        let claimed = claim(&paths, &name("db"), &name("lab")).unwrap_err();
        for error in [refused, claimed] {
            assert_eq!(error.kind(), ErrorKind::Conflict);
            for word in ["db", "shop", "lab"] {
                assert!(error.report().contains(word), "no {word} in {}", error.report());
            }
        }
        claim(&paths, &name("db"), &name("shop")).unwrap();
    }

    #[test]
    fn a_claim_waits_for_the_one_before() {
        let (_dir, paths) = root(&[]);
        let first = claim(&paths, &name("db"), &name("shop")).unwrap();
        let second = std::thread::spawn({
            let paths = paths.clone();
            move || claim(&paths, &name("db"), &name("lab"))
        });
        lock::until_waited_for(&paths.names_lock());
        let member = paths.cluster(&name("shop")).member(&name("db"));
        std::fs::create_dir_all(member.dir()).unwrap();
        std::fs::write(member.config(), "{}").unwrap();
        drop(first);
        assert_eq!(second.join().unwrap().unwrap_err().kind(), ErrorKind::Conflict);
    }
}
