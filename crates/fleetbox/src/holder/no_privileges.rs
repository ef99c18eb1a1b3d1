//! Owns the functions of `privileges.rs` for systems without capabilities. There a holder has the rights of its user, and
//! nothing to give up.

use crate::base::error::Result;

#[expect(clippy::unnecessary_wraps, reason = "the functions of other systems can fail")]
pub(super) fn limit_holder() -> Result<()> {
    Ok(())
}

pub(super) use self::{
    limit_holder as limit_runtime_thread, limit_holder as limit_main_thread,
    limit_holder as limit_warden,
};
