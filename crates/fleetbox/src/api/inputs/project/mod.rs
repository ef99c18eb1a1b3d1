//! Treats a whole project as one input of a setup. This is needed if the setup runs a program, such as `make`, whose
//! reads fleetbox cannot see.
//!
//! A *project* is every file in a repository that git does not ignore. A change to any of these *sources* makes the
//! setup run again. Test code and the files that tests write are left out, or the cache would hardly ever be used.
//!
//! `view` drives the comparison:
//!
//! 1. `root` finds the project's root directory, and `listing` lists its files. If their metadata is unchanged, the
//!    comparison ends here.
//! 2. `index` reads the files that have changed. It uses the times in `runs` to recognize what the tests have written.
//! 3. `test_code` removes the tests from the sources.
//!
//! Files that git ignores only count if the setup opens them, which `ignored` observes. `searched` notices new files in
//! the directories where the setup has looked for them.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

mod ignored;
mod index;
mod listing;
mod root;
mod runs;
mod searched;
mod test_code;
mod view;

pub(in crate::api) use self::ignored::{IgnoredReads, IgnoredWatch};
pub(in crate::api) use self::index::SetupOutputs;
pub(in crate::api) use self::listing::repository_digest;
pub(in crate::api) use self::root::{current_root, find_root};
pub use self::runs::note_test_run;
pub(in crate::api) use self::searched::SearchedDirectory;
pub use self::test_code::TestSources;
pub(crate) use self::view::ProjectView;
