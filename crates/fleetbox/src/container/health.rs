//! Decides when a container that has just started counts as healthy.
//!
//! Docker runs a container's health check on a *schedule*: every `interval`, or every `start_interval` during an
//! initial `start_period`, until it has failed `retries` times. fleetbox polls much faster. It only uses the schedule
//! to choose a timeout, and to avoid accepting a container earlier than Docker would.

use std::time::{Duration, Instant};

use super::image::{ImageDescription, ImageHealthCheck};
use super::settings::health_check_command;
use super::spec::{ContainerSpec, HealthSchedule};
use crate::api::vm::Vm;
use crate::api::wait;
use crate::base::error::{ErrorKind, Result};
use crate::base::timeouts;

/// The default start timeout. A slow schedule can extend it up to [`SCHEDULE_TIMEOUT_MAX`].
const START_TIMEOUT: Duration = Duration::from_mins(5);
const SCHEDULE_TIMEOUT_MAX: Duration = Duration::from_hours(24);
const DOCKER_DEFAULTS: HealthSchedule = HealthSchedule {
    interval: Duration::from_secs(30),
    start_period: Duration::ZERO,
    start_interval: Duration::from_secs(5),
    retries: 3,
};
/// The longest pause before a success is confirmed. A longer interval is meant for monitoring, not for the start.
const INTERVAL_MAX: Duration = Duration::from_mins(1);
/// How long an entrypoint script may run without opening a port, unless the start period is longer.
const INITIALIZATION_TIME_MAX: Duration = Duration::from_mins(2);

/// Returns the container's schedule. Each value comes from the service, or else the image, or else Docker's defaults.
pub(super) fn schedule(spec: &ContainerSpec, image: &ImageDescription) -> HealthSchedule {
    let image_schedule = image.health_check().map(ImageHealthCheck::schedule);
    let mut defaults = DOCKER_DEFAULTS;
    if spec.service.name.is_none() && image_schedule.is_none() {
        // Users of `Container::health_check` cannot set an interval, so give them the shorter default.
        defaults.interval = defaults.start_interval;
    }

    // Zero means that a value is not set.
    let sources = [spec.service.health_schedule, image_schedule.unwrap_or_default(), defaults];
    let first_set = |field: fn(&HealthSchedule) -> Duration| {
        sources.iter().map(field).find(|duration| !duration.is_zero()).unwrap_or_default()
    };
    HealthSchedule {
        interval: first_set(|source| source.interval),
        start_period: first_set(|source| source.start_period),
        start_interval: first_set(|source| source.start_interval),
        retries: sources
            .iter()
            .map(|source| source.retries)
            .find(|count| *count > 0)
            .unwrap_or_default(),
    }
}

/// Returns how long the container may take to become healthy. By default, that is at least as long as Docker would take
/// to declare it unhealthy.
pub(super) fn start_timeout(spec: &ContainerSpec, image: &ImageDescription) -> Duration {
    let HealthSchedule { interval, start_period, retries, .. } = schedule(spec, image);
    let docker_timeout = start_period.saturating_add(interval.saturating_mul(retries));
    spec.start_timeout.unwrap_or(docker_timeout.clamp(START_TIMEOUT, SCHEDULE_TIMEOUT_MAX))
}

/// Waits until the container is healthy, for at most its start timeout.
pub(super) async fn await_health(
    vm: &Vm,
    spec: &ContainerSpec,
    image: &ImageDescription,
) -> Result<()> {
    let waited = vm.wait(wait::healthy()).within(start_timeout(spec, image)).await;
    waited.map_err(|e| match e.kind() {
        ErrorKind::TimedOut => e.hint(
            "fix the container or its health check; if it is only slow, raise `start_timeout` (--container-timeout)",
        ),
        _ => e,
    })
}

/// Confirms that a container is still healthy some time after its first successful check. Only its first start needs
/// this.
///
/// The official PostgreSQL and MySQL images initialize their data with a temporary server, which passes the usual
/// health checks. Docker checks too rarely to see that server often, but fast polling would accept it, and the snapshot
/// that caches the started container would then contain a half-initialized database.
pub(super) async fn confirm_health(
    vm: &Vm,
    spec: &ContainerSpec,
    image: &ImageDescription,
) -> Result<()> {
    // A job is a container that runs once, so it has already exited by now.
    if spec.is_job || health_check_command(spec, image).is_empty() {
        return Ok(());
    }

    // Wait as long as Docker would between two checks.
    let began = Instant::now();
    let HealthSchedule { interval, start_period, start_interval, .. } = schedule(spec, image);
    let pause = if start_period.is_zero() { interval } else { start_interval };
    tokio::time::sleep(pause.min(INTERVAL_MAX)).await;

    // In an emulated guest, the temporary server can outlast many intervals. So keep waiting while the guest reports
    // that the container is initializing: its main process is still a script, and none of its exposed ports is open. A
    // healthy container can look like that for ever, so reaching the time limit is no error, and the health check then
    // decides.
    let time_limit = start_period.max(INITIALIZATION_TIME_MAX).min(start_timeout(spec, image));
    let mut backoff = timeouts::CONDITION_POLL;
    while began.elapsed() < time_limit
        && vm.container().ask(&["initializing"]).await?.status.success()
    {
        backoff.pause().await;
    }
    await_health(vm, spec, image).await
}
