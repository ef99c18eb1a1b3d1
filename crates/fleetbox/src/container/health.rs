//! Decides when a container that has just started counts as healthy.

use std::time::{Duration, Instant};

use super::image::ImageDescription;
use super::settings::health_check_command;
use super::spec::{ContainerSpec, HealthSchedule};
use crate::api::vm::Vm;
use crate::api::wait;
use crate::base::error::{ErrorKind, Result};
use crate::base::timeouts;

const START_TIMEOUT: Duration = Duration::from_mins(5);
const DOCKER_DEFAULTS: HealthSchedule = HealthSchedule {
    interval: Duration::from_secs(30),
    start_period: Duration::ZERO,
    start_interval: Duration::from_secs(5),
    retries: 3,
};
/// A longer interval is meant for monitoring, and says nothing about the start.
const INTERVAL_MAX: Duration = Duration::from_mins(1);
/// How long an entrypoint script may run without opening a port, unless the start period is longer.
const INITIALIZATION_TIME_MAX: Duration = Duration::from_mins(2);

/// The service's values, or else the image's, or else Docker's defaults.
pub(super) fn schedule(spec: &ContainerSpec, image: &ImageDescription) -> HealthSchedule {
    let of_image = image.health_check().map(super::image::ImageHealthCheck::schedule);
    let mut defaults = DOCKER_DEFAULTS;
    if spec.service.name.is_none() && of_image.is_none() {
        // `Container::health_check` has no way to shorten the interval.
        defaults.interval = defaults.start_interval;
    }
    let all = [spec.service.health_schedule, of_image.unwrap_or_default(), defaults];
    let first = |field: fn(&HealthSchedule) -> Duration| {
        all.iter().map(field).find(|it| !it.is_zero()).unwrap_or_default()
    };
    HealthSchedule {
        interval: first(|it| it.interval),
        start_period: first(|it| it.start_period),
        start_interval: first(|it| it.start_interval),
        retries: all.iter().map(|it| it.retries).find(|it| *it > 0).unwrap_or_default(),
    }
}

/// At least as long as Docker takes to declare the container unhealthy.
pub(super) fn start_timeout(spec: &ContainerSpec, image: &ImageDescription) -> Duration {
    let HealthSchedule { interval, start_period, retries, .. } = schedule(spec, image);
    let of_docker = start_period.saturating_add(interval.saturating_mul(retries));
    spec.start_timeout.unwrap_or(of_docker.clamp(START_TIMEOUT, Duration::from_hours(24)))
}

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

/// Checks once more after the first success of a first start.
///
/// The official PostgreSQL and MySQL images initialize their data with a temporary server, which passes the usual health
/// checks. Docker's rare probes seldom hit that moment, but fast polling would, and then save it in the snapshot.
pub(super) async fn confirm_health(
    vm: &Vm,
    spec: &ContainerSpec,
    image: &ImageDescription,
) -> Result<()> {
    if spec.is_job || health_check_command(spec, image).is_empty() {
        return Ok(());
    }
    let began = Instant::now();
    let HealthSchedule { interval, start_period, start_interval, .. } = schedule(spec, image);
    let pause = if start_period.is_zero() { interval } else { start_interval };
    tokio::time::sleep(pause.min(INTERVAL_MAX)).await;
    // In an emulated guest, the temporary server can last for many intervals.
    let patience = start_period.max(INITIALIZATION_TIME_MAX).min(start_timeout(spec, image));
    let mut backoff = timeouts::CONDITION_POLL;
    while began.elapsed() < patience
        && vm.container().ask(&["initializing"]).await?.status.success()
    {
        backoff.pause().await;
    }
    await_health(vm, spec, image).await
}
