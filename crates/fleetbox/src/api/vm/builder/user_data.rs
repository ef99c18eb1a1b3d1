//! The [`VmBuilder`] options that cloud-init applies at a VM's first boot: user data, packages, files and scripts.
//!
//! The setters only store their values. The start validates them, and writes them to the cloud-init seed, the drive
//! that configures a guest.

use super::VmBuilder;

/// First-boot options, which cloud-init applies. Their total size is limited to 256 KiB.
///
/// The start waits for cloud-init for up to one additional [timeout](VmBuilder::timeout). With warm starts, the options
/// are applied once, in the golden snapshot. Golden snapshots do not include fixtures, so a VM that combines fixtures
/// with a script or cloud-config boots cold.
///
/// If a step fails, the VM is removed and the start returns [`ErrorKind::BootFailed`](crate::ErrorKind::BootFailed)
/// with the step's output. The VM is also removed if its first start is interrupted, because cloud-init only tries each
/// step once.
impl VmBuilder {
    /// Adds user data in any cloud-init format: a cloud-config, script, jinja template, boothook, `#include`, archive
    /// or MIME message. Use [`read_user_data`](crate::read_user_data) to load it from a file.
    ///
    /// If you call this repeatedly, cloud-init concatenates lists. For other keys, the first value wins. fleetbox's own
    /// values come first, and a note lists any of your keys that they override.
    ///
    /// The start fails up front with [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if the text is invalid
    /// or in an unknown format, and after booting if cloud-init warns about it. If the user data requests a reboot, the
    /// start waits for it.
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
        self.add_option_with("user_data.parts", text.into(), |spec, text| {
            spec.user_data.parts.push(text);
        })
    }

    /// Sets the vendor data, in the same format as [user data](VmBuilder::user_data). User data takes precedence where
    /// both set a key.
    pub fn vendor_data(self, text: impl Into<String>) -> Self {
        self.add_option_with("user_data.vendor_data", text.into(), |spec, text| {
            spec.user_data.vendor_data = Some(text);
        })
    }

    /// Sets the time zone, such as `Europe/Lisbon`. The image must include the tzdata package. Default: the image's
    /// time zone.
    pub fn timezone(self, zone: impl Into<String>) -> Self {
        self.add_option_with("user_data.timezone", zone.into(), |spec, zone| {
            spec.user_data.timezone = Some(zone);
        })
    }

    /// Sets the locale, such as `de_DE.UTF-8`. Default: the image's locale.
    pub fn locale(self, locale: impl Into<String>) -> Self {
        self.add_option_with("user_data.locale", locale.into(), |spec, locale| {
            spec.user_data.locale = Some(locale);
        })
    }

    /// Installs packages with the guest's package manager, after files are written and before commands run. Can be
    /// called repeatedly.
    pub fn packages<I: IntoIterator<Item: Into<String>>>(self, names: I) -> Self {
        let names: Vec<String> = names.into_iter().map(Into::into).collect();
        self.add_option_with("user_data.packages", names, |spec, names| {
            spec.user_data.packages.extend(names);
        })
    }

    /// Writes a file to an absolute guest path, before the guest user is created. The file is owned by root, with mode
    /// 0644.
    pub fn file(self, path: impl Into<String>, content: impl AsRef<[u8]>) -> Self {
        let path: String = path.into();
        let content_base64 = data_encoding::BASE64.encode(content.as_ref());
        let file = (path, content_base64);
        self.add_option_with("user_data.files", file, |spec, file| spec.user_data.files.push(file))
    }

    /// Runs a script with `sh -e` as root. Each call adds a script. Scripts run in order, even if an earlier one fails.
    pub fn run_once(self, command: &str) -> Self {
        self.user_data(format!("#!/bin/sh -e\n{command}\n"))
    }

    /// Sets a password so that the guest user can log in on the [console](crate::Vm::console). Default: none. Requires
    /// [`Capability::Console`](crate::Capability::Console).
    ///
    /// The password is stored in plain text in the VM's record. sshd also accepts it if password authentication is
    /// enabled.
    pub fn console_login(self, password: impl Into<String>) -> Self {
        self.add_option_with("user_data.password", password.into(), |spec, password| {
            spec.user_data.password = Some(password);
        })
    }
}
