//! The stand-in for `privileges.rs` on systems without Linux capabilities. There a holder simply has its user's
//! permissions and nothing to drop, so all four functions do nothing.

use crate::base::error::Result;

#[expect(clippy::unnecessary_wraps, reason = "the functions of other systems can fail")]
pub(super) fn limit_holder() -> Result<()> {
    Ok(())
}

pub(super) use self::{
    limit_holder as limit_runtime_thread, limit_holder as limit_main_thread,
    limit_holder as limit_warden,
};
