//! Owns the options of a [`VmBuilder`] for what cloud-init does at the first boot. It must not check them.

use super::VmBuilder;

/// cloud-init does these at the VM's first boot, and the start waits for it, at most for another
/// [timeout](VmBuilder::timeout). For warm starts it does them once, in the golden machine. That has no fixtures, so a
/// VM with fixtures and a script or cloud-config boots cold. If a step fails, the start fails with
/// [`ErrorKind::BootFailed`](crate::ErrorKind::BootFailed) and the step's output, and the VM is removed. It is also removed if
/// its first start is interrupted, because cloud-init tries each step once. All of them together have at most 256 KiB.
impl VmBuilder {
    /// Adds user data in any form of cloud-init: a cloud-config, a script, a jinja template, a boothook, `#include`, an archive
    /// or a MIME message. [`read_user_data`](crate::read_user_data) reads it from a file. cloud-init joins the lists of all
    /// calls. Of other values the first counts, and fleetbox's own are the first; a note names the keys that they overrule.
    ///
    /// The start fails before any work with [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if the text has no such
    /// form or is invalid, and after the boot if cloud-init warns about it. It waits for a reboot that the data asks for.
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// let vm = fleetbox::Vm::builder("web")
    ///     .user_data("#cloud-config\nusers: [{name: alice}]")
    ///     .packages(["nginx"])
    ///     .file("/var/www/html/index.html", "hello")
    ///     .run_once("systemctl enable --now nginx")
    ///     .start()
    ///     .await?;
    /// vm.ssh("id alice").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn user_data(self, text: impl Into<String>) -> Self {
        self.with("user_data.parts", text.into(), |spec, text| spec.user_data.parts.push(text))
    }

    /// Sets the vendor data, which has the form of [user data](VmBuilder::user_data). Its keys count only where no user data
    /// has them.
    pub fn vendor_data(self, text: impl Into<String>) -> Self {
        self.with("user_data.vendor_data", text.into(), |spec, text| {
            spec.user_data.vendor_data = Some(text);
        })
    }

    /// Sets the time zone, such as `Europe/Lisbon`. The image must have the package tzdata. Default: the image's.
    pub fn timezone(self, zone: impl Into<String>) -> Self {
        self.with("user_data.timezone", zone.into(), |spec, zone| {
            spec.user_data.timezone = Some(zone);
        })
    }

    /// Sets the locale, such as `de_DE.UTF-8`. Default: the image's.
    pub fn locale(self, locale: impl Into<String>) -> Self {
        self.with("user_data.locale", locale.into(), |spec, locale| {
            spec.user_data.locale = Some(locale);
        })
    }

    /// Installs packages with the guest's package manager, after the files and before the commands. Each call adds more.
    pub fn packages<I: IntoIterator<Item: Into<String>>>(self, names: I) -> Self {
        let names: Vec<String> = names.into_iter().map(Into::into).collect();
        self.with("user_data.packages", names, |spec, names| spec.user_data.packages.extend(names))
    }

    /// Writes a file at an absolute path of the guest, before its user exists. The file is root's, with mode 0644.
    pub fn file(self, path: impl Into<String>, content: impl AsRef<[u8]>) -> Self {
        let file = (path.into(), data_encoding::BASE64.encode(content.as_ref()));
        self.with("user_data.files", file, |spec, file| spec.user_data.files.push(file))
    }

    /// Runs lines of `sh -e` as root. Each call adds a command; they run in that order, also after one has failed.
    pub fn run_once(self, command: &str) -> Self {
        self.user_data(format!("#!/bin/sh -e\n{command}\n"))
    }

    /// Gives the guest's user a password, for a login at its [console](crate::Vm::console). Default: none. This needs
    /// [`Capability::Console`](crate::Capability). The password is in the VM's record as it is, and an sshd that allows
    /// passwords accepts it, too.
    pub fn console_login(self, password: impl Into<String>) -> Self {
        self.with("user_data.password", password.into(), |spec, password| {
            spec.user_data.password = Some(password);
        })
    }
}
