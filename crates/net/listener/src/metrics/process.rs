//! Reads the resources of this process from `/proc`, and writes them as metrics. Numbers that are not available are 0.

use std::fs;

use rustix::process::{Resource, getrlimit};

use crate::metrics::text::Text;

/// The resources that this process uses.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Process {
    /// CPU time in user and kernel mode.
    pub cpu_seconds: f64,
    /// Open file descriptors.
    pub fds: u64,
    /// The limit of file descriptors.
    pub fds_max: u64,
    /// Resident memory.
    pub resident_bytes: u64,
    /// Virtual memory.
    pub virtual_bytes: u64,
    /// The limit of virtual memory.
    pub virtual_bytes_max: u64,
    /// The start time in seconds since 1970.
    pub start_seconds: f64,
    /// The number of threads.
    pub threads: u64,
    /// Bytes that the network namespace of the process has received and sent.
    pub network: [u64; 2],
    /// Resident memory that is not backed by a file: mostly the heap.
    pub anonymous_bytes: u64,
    /// Memory that was allocated for data, whether or not it is resident.
    pub data_bytes: u64,
    /// The size of the main thread's stack.
    pub stack_bytes: u64,
}

impl Process {
    /// Reads the current numbers.
    #[allow(clippy::cast_precision_loss)] // An f64 holds centuries of ticks.
    pub fn now() -> Process {
        let max = |resource| getrlimit(resource).current.unwrap_or(u64::MAX);
        let mut found = Process {
            fds_max: max(Resource::Nofile),
            virtual_bytes_max: max(Resource::As),
            // Subtract the descriptor that we use to read the directory.
            fds: fs::read_dir("/proc/self/fd")
                .map_or(0, |fds| fds.count() as u64)
                .saturating_sub(1),
            network: network(&fs::read_to_string("/proc/self/net/netstat").unwrap_or_default()),
            ..Process::default()
        };
        let Ok(this) = procfs::process::Process::myself() else {
            return found;
        };
        if let Ok(stat) = this.stat() {
            let ticks_per_second = procfs::ticks_per_second() as f64;
            let boot = procfs::boot_time_secs().unwrap_or(0) as f64;
            found.cpu_seconds = (stat.utime + stat.stime) as f64 / ticks_per_second;
            found.start_seconds = boot + stat.starttime as f64 / ticks_per_second;
            found.threads = u64::try_from(stat.num_threads).unwrap_or(0);
            found.virtual_bytes = stat.vsize;
        }
        if let Ok(status) = this.status() {
            let bytes = |kib: Option<u64>| kib.unwrap_or(0) * 1024;
            found.resident_bytes = bytes(status.vmrss);
            found.anonymous_bytes = bytes(status.rssanon);
            found.data_bytes = bytes(status.vmdata);
            found.stack_bytes = bytes(status.vmstk);
        }
        found
    }
}

/// Extracts `InOctets` and `OutOctets` from the two `IpExt:` lines, the first of which has names and the second values.
fn network(netstat: &str) -> [u64; 2] {
    let mut lines = netstat.lines().filter_map(|line| line.strip_prefix("IpExt:"));
    let (Some(names), Some(values)) = (lines.next(), lines.next()) else {
        return [0, 0];
    };
    let of = |wanted: &str| {
        let mut pairs = names.split_whitespace().zip(values.split_whitespace());
        let found = pairs.find(|(name, _)| *name == wanted);
        found.and_then(|(_, value)| value.parse().ok()).unwrap_or(0)
    };
    [of("InOctets"), of("OutOctets")]
}

/// Writes an info-style gauge, whose value is always 1 and whose labels carry the information.
pub fn one(text: &mut Text, name: &str, help: &str, labels: &str) {
    text.head(name, "gauge", help);
    text.labelled(name, labels, 1u8);
}

/// Writes the metrics of the process.
#[rustfmt::skip]
pub fn write_process(text: &mut Text, process: &Process) {
    text.counter("process_cpu_seconds_total", "CPU time in seconds.", process.cpu_seconds);
    text.counter("process_network_receive_bytes_total", "Bytes that the machine received.", process.network[0]);
    text.counter("process_network_transmit_bytes_total", "Bytes that the machine sent.", process.network[1]);
    text.gauge("process_start_time_seconds", "When the process started, in seconds since 1970.", process.start_seconds);
    text.gauge("process_open_fds", "Open file descriptors.", process.fds);
    text.gauge("process_max_fds", "The limit of file descriptors.", process.fds_max);
    text.gauge("os_fd_used", "Open file descriptors.", process.fds);
    text.gauge("os_fd_limit", "The limit of file descriptors.", process.fds_max);
    text.gauge("process_resident_memory_bytes", "Resident memory in bytes.", process.resident_bytes);
    text.gauge("process_virtual_memory_bytes", "Virtual memory in bytes.", process.virtual_bytes);
    text.gauge("process_virtual_memory_max_bytes", "The limit of virtual memory in bytes.", process.virtual_bytes_max);
}

/// Writes the Go runtime metrics that etcd dashboards expect, using the closest equivalents in this process.
pub fn write_go(text: &mut Text, process: &Process, fronts: usize) {
    const NOT_GO: &str = "Kept for dashboards: this program is not written in Go.";
    const NONE: &str = "Kept for dashboards: always 0, this server has no garbage collector.";
    const HEAP: &str = "Kept for dashboards: anonymous memory in use.";
    const DATA: &str = "Kept for dashboards: memory allocated for data.";
    const STACK: &str = "Kept for dashboards: stack of the main thread.";
    const THREADS: &str = "Kept for dashboards: number of threads.";
    one(text, "go_info", NOT_GO, "version=\"none\"");
    one(
        text,
        "etcd_server_go_version",
        NOT_GO,
        "server_go_version=\"none\"",
    );
    one(
        text,
        "mainstay_build_info",
        "The version of Mainstay. Members that run etcd do not have this metric.",
        concat!("version=\"", env!("CARGO_PKG_VERSION"), "\""),
    );
    text.head("go_gc_duration_seconds", "summary", NONE);
    for quantile in ["0", "0.25", "0.5", "0.75", "1"] {
        text.labelled("go_gc_duration_seconds", &format!("quantile=\"{quantile}\""), 0u8);
    }
    text.plain("go_gc_duration_seconds_sum", 0u8);
    text.plain("go_gc_duration_seconds_count", 0u8);
    #[rustfmt::skip]
    let gauges = [
        ("go_goroutines", THREADS, process.threads),
        ("go_threads", THREADS, process.threads),
        ("go_sched_gomaxprocs_threads", "Kept for dashboards: threads that serve clients.", fronts as u64),
        ("go_gc_gogc_percent", NONE, 0),
        ("go_gc_gomemlimit_bytes", "Kept for dashboards: no limit.", i64::MAX as u64),
        ("go_memstats_alloc_bytes", HEAP, process.anonymous_bytes),
        ("go_memstats_heap_alloc_bytes", HEAP, process.anonymous_bytes),
        ("go_memstats_heap_inuse_bytes", HEAP, process.anonymous_bytes),
        ("go_memstats_heap_sys_bytes", DATA, process.data_bytes),
        ("go_memstats_sys_bytes", DATA, process.data_bytes + process.stack_bytes),
        ("go_memstats_stack_inuse_bytes", STACK, process.stack_bytes),
        ("go_memstats_stack_sys_bytes", STACK, process.stack_bytes),
        ("go_memstats_buck_hash_sys_bytes", NONE, 0),
        ("go_memstats_gc_sys_bytes", NONE, 0),
        ("go_memstats_heap_idle_bytes", NONE, 0),
        ("go_memstats_heap_objects", NONE, 0),
        ("go_memstats_heap_released_bytes", NONE, 0),
        ("go_memstats_last_gc_time_seconds", NONE, 0),
        ("go_memstats_mcache_inuse_bytes", NONE, 0),
        ("go_memstats_mcache_sys_bytes", NONE, 0),
        ("go_memstats_mspan_inuse_bytes", NONE, 0),
        ("go_memstats_mspan_sys_bytes", NONE, 0),
        ("go_memstats_next_gc_bytes", NONE, 0),
        ("go_memstats_other_sys_bytes", NONE, 0),
    ];
    for (name, help, value) in gauges {
        text.gauge(name, help, value);
    }
    for name in [
        "go_memstats_alloc_bytes_total",
        "go_memstats_frees_total",
        "go_memstats_mallocs_total",
    ] {
        text.counter(name, NONE, 0u8);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_traffic_is_found_by_name() {
        let netstat = "TcpExt: A B\nTcpExt: 1 2\nIpExt: X InOctets OutOctets\nIpExt: 1 22 33\n";
        assert_eq!(network(netstat), [22, 33]);
    }

    #[test]
    fn the_numbers_of_this_process_are_plausible() {
        let process = Process::now();
        assert!(process.fds >= 3 && process.fds_max >= process.fds, "{process:?}");
        assert!(process.threads >= 1 && process.resident_bytes > 0, "{process:?}");
        assert!(process.start_seconds > 1.6e9, "{process:?}");
        assert!(process.virtual_bytes > process.resident_bytes, "{process:?}");
        let resident = [process.anonymous_bytes, process.data_bytes, process.stack_bytes];
        assert!(resident.iter().all(|bytes| *bytes > 0), "{process:?}");
    }
}
