//! Owns the forks of a crash test, and the verdict of one fork on one state. It must not choose states.

use std::cell::RefCell;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::io::AsyncWriteExt;

use super::{CrashCheck, CrashFailure, CrashReplay, DIR, FileSystem};
use crate::api::health::check::{AllowedHealth, HealthCheck, health_report};
use crate::api::vm::Vm;
use crate::api::vm::recording::OutputLines;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::console::{KERNEL_PANIC, harmless};
use crate::model::crash::CrashState;
use crate::ssh::{Child, PYTHON, Stdio};
use crate::testing::trial::{objection, overdue};

/// Mounts and unmounts on request, so that no state pays for `sudo`. A fork with new processes is not clean.
const MOUNTER: &str = r#"known=" $(echo /proc/[0-9]*) "
is_clean() {
    for process in /proc/[0-9]*; do
        case $known in *" $process "*) continue ;; esac
        [ -e "$process/exe" ] && read -r name <"$process/comm" || continue
        case $name in systemd* | \(*\) | sshd*) ;; *) echo "$name still runs"; return 1 ;; esac
    done
}
while read -r what; do
    case $what in
    mount) blockdev --flushbufs "$device" && attach ;;
    unmount) umount "$dir" && is_clean ;;
    esac 2>&1 </dev/null
    echo "status $?"
done"#;
const ANSWER_LINES_MAX: usize = 50;
/// The pause between looks at whether a slow check has a dead kernel.
const PANIC_LOOK: Duration = Duration::from_secs(2);

/// How a state has failed, and the message.
pub(super) type Objection = (CrashFailure, String);

pub(super) struct Checker {
    vm: Vm,
    mounter: Child,
    answers: OutputLines,
    health: HealthCheck,
    pub is_fresh: bool,
}

impl Checker {
    async fn ask(&mut self, what: &str) -> Result<()> {
        if let Some(input) = &mut self.mounter.stdin {
            input.write_all(format!("{what}\n").as_bytes()).await?;
        }
        let mut said = Vec::new();
        while let Some(line) = self.answers.next().await?
            && said.len() < ANSWER_LINES_MAX
        {
            match line.strip_prefix("status ") {
                Some("0") => return Ok(()),
                Some(_) => break,
                None => said.push(line),
            }
        }
        Err(Error::new(ErrorKind::CommandFailed, format!("cannot {what} {DIR}"))
            .detail(said.join("\n")))
    }

    async fn end(self) {
        // An ephemeral machine also goes with its handle.
        if let Err(e) = self.vm.destroy().await {
            log::warn!("{}", e.report());
        }
    }
}

pub(super) struct Checkers<'a, 'c> {
    pub recorded: &'a CrashReplay,
    check: CrashCheck<'c>,
    allowed: AllowedHealth,
    only_fresh: bool,
    idle: RefCell<Vec<Checker>>,
}

impl<'a, 'c> Checkers<'a, 'c> {
    pub(super) fn new(
        recorded: &'a CrashReplay,
        check: CrashCheck<'c>,
        only_fresh: bool,
    ) -> Result<Self> {
        let allowed = AllowedHealth::new(&recorded.finding.allowed)?;
        Ok(Self { recorded, check, allowed, only_fresh, idle: RefCell::default() })
    }

    /// An idle fork, or else a new one.
    pub(super) async fn any(&self) -> Result<Checker> {
        let idle = self.idle.borrow_mut().pop();
        match idle {
            Some(checker) => Ok(checker),
            None => self.fresh().await,
        }
    }

    /// A new fork. An idle one gives up its memory for it.
    pub(super) async fn fresh(&self) -> Result<Checker> {
        let idle = self.idle.borrow_mut().pop();
        if let Some(checker) = idle {
            checker.end().await;
        }
        let vm = self.recorded.fork().await?;
        let health = HealthCheck::begin(&vm, &self.allowed).await?;
        let mut mounter = self
            .recorded
            .as_root(&vm, MOUNTER)
            .stdin(Stdio::Piped)
            .stdout(Stdio::Piped)
            .spawn()
            .await?;
        Ok(Checker {
            answers: OutputLines::of(mounter.stdout.take()),
            vm,
            mounter,
            health,
            is_fresh: true,
        })
    }

    pub(super) fn give_back(&self, checker: Checker) {
        self.idle.borrow_mut().push(checker);
    }

    /// Mounts and checks the state with the marks before it, but no more than `marks_max`.
    pub(super) async fn judge(
        &self,
        mut checker: Checker,
        state: &CrashState,
        marks_max: usize,
    ) -> Result<Option<Objection>> {
        let (vm, timeout) = (checker.vm.clone(), self.recorded.finding.check_timeout);
        self.recorded.show(&vm, state).await?;
        let mut marks = state.marks(&self.recorded.events);
        marks.truncate(marks_max);
        let checked = tokio::time::timeout(timeout, Box::pin(self.verdict(&mut checker, marks)));
        let late = |_| Ok((Some((CrashFailure::Timeout, overdue("the check", timeout))), false));
        let (objection, is_clean) = tokio::select! {
            checked = checked => checked.unwrap_or_else(late)?,
            line = panicked(&vm) => (Some((CrashFailure::Health, line)), false),
        };
        if is_clean {
            self.give_back(Checker { is_fresh: false, ..checker });
        } else {
            checker.end().await;
        }
        Ok(objection)
    }

    /// Also returns whether the fork can check another state.
    async fn verdict(
        &self,
        checker: &mut Checker,
        marks: Vec<String>,
    ) -> Result<(Option<Objection>, bool)> {
        let failed = match objection(checker.ask("mount")).await? {
            Some(why) => Some((CrashFailure::Mount, why)),
            None => objection((self.check)(checker.vm.clone(), marks))
                .await?
                .map(|why| (CrashFailure::Check, why)),
        };
        let ill = self.allowed.unexpected(&checker.health.findings().await?);
        if !ill.is_empty() {
            let (kind, why) = failed
                .map_or((CrashFailure::Health, String::new()), |(kind, why)| (kind, why + "\n"));
            return Ok((Some((kind, why + health_report(&ill).trim_start())), false));
        }
        let is_clean = !self.only_fresh
            && checker
                .ask("unmount")
                .await
                .inspect_err(|e| log::info!("a fork is not used again: {}", e.report()))
                .is_ok();
        Ok((failed, is_clean))
    }

    /// The files that have these offsets in that state, as far as the file system tells.
    pub(super) async fn owners(
        &self,
        state: &CrashState,
        offsets: &[u64],
    ) -> Result<Vec<Option<String>>> {
        // btrfs tells addresses of its own, and not those of the disk.
        if offsets.is_empty() || self.recorded.finding.file_system == FileSystem::Btrfs.as_str() {
            return Ok(Vec::new());
        }
        let mut checker = self.any().await?;
        self.recorded.show(&checker.vm, state).await?;
        let asked = async {
            checker.ask("mount").await.ok()?;
            let mut command = checker.vm.command("sh");
            command
                .args(["-c", PYTHON, include_str!("owners.py"), DIR])
                .args(offsets.iter().map(u64::to_string));
            let output = command.sudo().output_limit_bytes(8 << 20).run().await.ok()?;
            serde_json::from_slice(&output.stdout).ok()
        };
        let owners = tokio::time::timeout(self.recorded.finding.check_timeout, asked).await;
        checker.end().await;
        Ok(owners.ok().flatten().unwrap_or_default())
    }

    pub(super) async fn close(self) {
        join_all(self.idle.take().into_iter().map(Checker::end)).await;
    }
}

/// Returns the line of a kernel panic, once the console has one.
async fn panicked(vm: &Vm) -> String {
    loop {
        tokio::time::sleep(PANIC_LOOK).await;
        if let Some(line) = vm.console_tail().await.lines().find(|line| line.contains(KERNEL_PANIC))
        {
            return harmless(line.as_bytes());
        }
    }
}
