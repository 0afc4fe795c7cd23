//! Provides the tests of the console with a browser and an accessibility checker.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use crate::{run, target};

/// The filter that selects these tests in the crate `conformance`.
pub const TESTS: &str = "browser::";

const BROWSERS: [&str; 5] = [
    "chromium-headless-shell",
    "chrome-headless-shell",
    "google-chrome",
    "chromium",
    "chromium-browser",
];

/// The version of axe-core, the accessibility checker that these tests use. It is licensed under MPL-2.0, and we never
/// ship it.
const AXE_VERSION: &str = "4.14.1";
const AXE_SHA256: &str = "e6b0ce02b84d892e2e33e403485e7f3d6c29e2be6df65daf44d89ba564139745";

/// Tells the tests where their programs are. Fails if there is no browser, or if axe-core cannot be fetched.
pub fn provide(tests: &mut Command) -> Result<(), String> {
    let browser = find_browser().ok_or(
        "The console tests need a browser: install Chromium or Chrome, or set MAINSTAY_BROWSER to its path.",
    )?;
    tests.env("MAINSTAY_BROWSER", browser);
    tests.env("MAINSTAY_AXE", fetch_axe(&target().join("axe"))?);
    Ok(())
}

fn find_browser() -> Option<PathBuf> {
    // Try running each candidate, because Ubuntu ships a `chromium-browser` stub that always fails.
    let runs = |name: &&str| {
        let output = Command::new(name).arg("--version").output();
        output.is_ok_and(|output| output.status.success())
    };
    let named = env::var_os("MAINSTAY_BROWSER").map(PathBuf::from);
    named.or_else(|| BROWSERS.into_iter().find(runs).map(PathBuf::from))
}

/// Fetches axe-core with npm, verifies its checksum, and returns the path of the script.
fn fetch_axe(dir: &Path) -> Result<PathBuf, String> {
    const SCRIPT: &str = "package/axe.min.js";
    fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let archive = dir.join(format!("axe-core-{AXE_VERSION}.tgz"));
    let mut npm = Command::new("npm");
    npm.args(["pack", "--loglevel=error", &format!("axe-core@{AXE_VERSION}")]);
    if !archive.exists() {
        run(npm.current_dir(dir))
            .map_err(|error| format!("{error}\nThe console tests need npm to fetch axe-core."))?;
    }
    let sum = Command::new("sha256sum").arg(&archive).output();
    let sum = sum.map_err(|error| format!("sha256sum: {error}"))?;
    if !sum.stdout.starts_with(AXE_SHA256.as_bytes()) {
        return Err(format!(
            "{} has a wrong checksum: delete it and try again",
            archive.display()
        ));
    }
    run(Command::new("tar")
        .arg("xzf")
        .arg(&archive)
        .arg(SCRIPT)
        .current_dir(dir))?;
    Ok(dir.join(SCRIPT))
}
