//! Owns what an impaired link does to the frames that pass it: which are lost, changed or late, and when each leaves. It
//! must not know what carries frames, or which fault impairs the link.

mod frame;
mod queue;
mod stage;

pub(crate) use self::frame::{Sender, Way, take_request};
pub(crate) use self::queue::Queue;
pub(crate) use self::stage::StagePlan;
#[cfg(feature = "unstable-fuzz")]
pub(crate) use self::{frame::fuzz as fuzz_frame, queue::fuzz as fuzz_queue};
