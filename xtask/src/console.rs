//! Runs the tests of the console in a browser.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use crate::{build_binary, root, run, target};

/// The filter that selects these tests in the crate `conformance`.
pub const TESTS: &str = "browser::";

const BROWSERS: [&str; 5] = [
    "chromium-headless-shell",
    "chrome-headless-shell",
    "google-chrome",
    "chromium",
    "chromium-browser",
];

/// axe-core checks accessibility. Its licence is MPL-2.0, and it is never shipped.
const AXE_VERSION: &str = "4.14.1";
const AXE_SHA256: &str = "e6b0ce02b84d892e2e33e403485e7f3d6c29e2be6df65daf44d89ba564139745";

/// Runs the tests, or those whose name begins with the argument. Without a browser or without axe-core, it says that
/// they are ignored and succeeds.
pub fn run_all(args: &[String]) -> Result<(), String> {
    let Some(browser) = find_browser() else {
        println!(
            "The browser tests are IGNORED: install Chromium or Chrome, or set MAINSTAY_BROWSER to its path."
        );
        return Ok(());
    };
    let Some(axe) = fetch_axe(&target().join("axe"))? else {
        println!("The browser tests are IGNORED: npm is not installed, or it could not fetch axe-core.");
        return Ok(());
    };
    run(Command::new("cargo")
        .args(["test", "--workspace", "--test", "conformance"])
        .arg(format!("{TESTS}{}", args.first().map_or("", String::as_str)))
        .args(["--", "--ignored"])
        .env("MAINSTAY_BIN", build_binary(true)?)
        .env("MAINSTAY_PEERS", target().join("peers"))
        .env("MAINSTAY_BROWSER", browser)
        .env("MAINSTAY_AXE", axe)
        .current_dir(root()))
}

fn find_browser() -> Option<PathBuf> {
    // Ubuntu has a script named `chromium-browser` that only fails, so each candidate has to run.
    let runs = |name: &&str| {
        let output = Command::new(name).arg("--version").output();
        output.is_ok_and(|output| output.status.success())
    };
    let named = env::var_os("MAINSTAY_BROWSER").map(PathBuf::from);
    named.or_else(|| BROWSERS.into_iter().find(runs).map(PathBuf::from))
}

/// Returns the path of the script, or `None` if npm fails. A wrong checksum is an error.
fn fetch_axe(dir: &Path) -> Result<Option<PathBuf>, String> {
    const SCRIPT: &str = "package/axe.min.js";
    fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let archive = dir.join(format!("axe-core-{AXE_VERSION}.tgz"));
    let mut npm = Command::new("npm");
    npm.args(["pack", "--loglevel=error", &format!("axe-core@{AXE_VERSION}")]);
    if !archive.exists() && run(npm.current_dir(dir)).is_err() {
        return Ok(None);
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
    Ok(Some(dir.join(SCRIPT)))
}
