//! Owns what an impaired link does to the frames that pass it: which are lost, changed or late, and when each leaves. It
//! must not know what carries frames, or which fault impairs the link.

mod frame;
mod queue;
mod stage;

pub(crate) use self::frame::{FrameDirection, SourceAddresses, take_request};
pub(crate) use self::queue::DelayQueue;
pub(crate) use self::stage::LinkStageConfig;
#[cfg(feature = "unstable-fuzz")]
pub(crate) use self::{frame::fuzz as fuzz_frame, queue::fuzz as fuzz_queue};
