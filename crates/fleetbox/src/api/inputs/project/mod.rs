//! The whole project as an input, for a setup that may have read files without fleetbox seeing it.
//!
//! `listing` finds the files. If their metadata is as before, that is all. Otherwise `index` reads the changed ones, and
//! uses `runs` to leave out what the tests wrote. `test_code` leaves out the tests themselves. `ignored` adds the files that git
//! ignores, if the setup opens them, and `searched` the new files that appear beside those.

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
