//! Simulates an impaired link: decides which frames are lost, corrupted, duplicated or delayed, and when each is
//! delivered. The kernel network's relays and the switch share this code, which does no I/O and reads no clock.
//!
//! The caller offers each frame to the link's [`DelayQueue`] (`queue`). `frame` works out whom the guest is talking to,
//! which determines the faults that apply. Each fault is a `stage` that drops the frame or gives it a departure time.
//! The frame waits in the queue until then, and enters the next stage. After the last one, the caller delivers it.

mod frame;
mod queue;
mod stage;

pub(crate) use self::frame::{FrameDirection, SourceAddresses, unicast_host_request};
pub(crate) use self::queue::DelayQueue;
pub(crate) use self::stage::LinkStageConfig;
#[cfg(feature = "unstable-fuzz")]
pub(crate) use self::{frame::fuzz as fuzz_frame, queue::fuzz as fuzz_queue};
