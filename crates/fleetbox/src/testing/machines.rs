//! A test's running VMs, and their conversion to the arguments of its body: one VM, a tuple or a cluster.

use crate::api::cluster::Cluster;
use crate::api::snapshot::Snapshot;
use crate::api::vm::Vm;
use crate::base::erased::task::TaskSet;
use crate::base::error::Result;

/// The number of members in a test's [`Cluster`] if the test does not set it.
pub(super) const CLUSTER_VMS: usize = 3;

/// The argument types that a test body can take: one [`Vm`], a tuple of 2 to 16 VMs that share a network, or a
/// [`Cluster`]. This trait is sealed.
///
/// ```
/// fn accepts<T: fleetbox::testing::Machines>() {}
/// accepts::<fleetbox::Vm>();
/// accepts::<(fleetbox::Vm, fleetbox::Vm)>();
/// accepts::<fleetbox::Cluster>();
/// ```
#[diagnostic::on_unimplemented(
    message = "a fleetbox test cannot take `{Self}`",
    label = "not a `Vm` or `Cluster`",
    note = "a test takes up to 16 `Vm` or `&Vm` arguments, or one `Cluster`; other arguments need rstest or test-case"
)]
pub trait Machines: sealed::Take {}

#[diagnostic::do_not_recommend]
impl<T: sealed::Take> Machines for T {}

/// The VMs of a test.
#[derive(Debug, Clone)]
pub enum Fleet {
    /// A single VM.
    Vm(Vm),
    /// Several VMs on one network.
    Cluster(Cluster),
}

impl Fleet {
    pub(super) async fn snapshot(&self, name: &str) -> Result<Snapshot> {
        match self {
            Self::Vm(vm) => vm.snapshot(name).await,
            Self::Cluster(cluster) => cluster.snapshot(name).await,
        }
    }

    pub(super) fn vms(&self) -> Vec<Vm> {
        match self {
            Self::Vm(vm) => vec![vm.clone()],
            Self::Cluster(cluster) => cluster.vms(),
        }
    }
}

/// Destroys the VMs concurrently. An error is returned only after all of them have been tried.
pub(super) async fn destroy(vms: Vec<Vm>) -> Result<()> {
    let removals = vms.into_iter().map(|vm| async move { vm.destroy().await });
    removals.collect::<TaskSet<_>>().join_all().await.into_iter().collect()
}

pub(super) mod sealed {
    use super::{Cluster, Fleet, Vm};

    /// The conversion behind `Machines`. Its module is private, so other crates cannot implement either trait.
    pub trait Take: Sized {
        /// The number of VMs that a body takes; `None` if it takes a cluster, whose size the test sets.
        const VMS: Option<usize>;
        /// Converts the VMs, which match [`VMS`](Self::VMS).
        fn take(fleet: Fleet) -> Self;
    }

    impl Take for Vm {
        const VMS: Option<usize> = Some(1);

        fn take(fleet: Fleet) -> Self {
            let [vm] = all(&fleet);
            vm
        }
    }

    impl Take for Cluster {
        const VMS: Option<usize> = None;

        fn take(fleet: Fleet) -> Self {
            match fleet {
                Fleet::Cluster(cluster) => cluster,
                Fleet::Vm(_) => unreachable!("a cluster was asked for"),
            }
        }
    }

    fn all<const N: usize>(fleet: &Fleet) -> [Vm; N] {
        match fleet.vms().try_into() {
            Ok(vms) => vms,
            Err(vms) => unreachable!("expected {N} VMs: {vms:?}"),
        }
    }

    // Implements `Take` for each tuple size. The `@` rule turns each variable name into the type `Vm`, so that the
    // tuple type has one element for each name.
    macro_rules! tuples {
        ($($count:literal: $($vm:ident)+;)+) => {$(
            impl Take for ($(tuples!(@ $vm),)+) {
                const VMS: Option<usize> = Some($count);

                fn take(fleet: Fleet) -> Self {
                    let [$($vm),+] = all(&fleet);
                    ($($vm,)+)
                }
            }
        )+};
        (@ $vm:ident) => { Vm };
    }

    tuples! {
        2: a b;
        3: a b c;
        4: a b c d;
        5: a b c d e;
        6: a b c d e f;
        7: a b c d e f g;
        8: a b c d e f g h;
        9: a b c d e f g h i;
        10: a b c d e f g h i j;
        11: a b c d e f g h i j k;
        12: a b c d e f g h i j k l;
        13: a b c d e f g h i j k l m;
        14: a b c d e f g h i j k l m n;
        15: a b c d e f g h i j k l m n o;
        16: a b c d e f g h i j k l m n o p;
    }
}
