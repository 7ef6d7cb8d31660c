//! Process resource usage, read from `/proc`.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};

/// Returns the CPU time of a process's live threads, with nanosecond resolution.
pub(crate) fn cpu_time(pid: u32) -> Result<Duration> {
    let mut nanos = 0;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        // The thread may have exited since the directory was listed.
        let Ok(text) = fs::read_to_string(thread?.path().join("schedstat")) else { continue };
        nanos += text.split_whitespace().next().context("schedstat is empty")?.parse::<u64>()?;
    }
    Ok(Duration::from_nanos(nanos))
}

/// Returns the total CPU time of processes, including exited threads, with 10 ms resolution.
pub(crate) fn total_cpu_time(pids: &[u32]) -> Result<Duration> {
    let mut ticks = 0;
    for pid in pids {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        // The parenthesized command name may contain any character.
        let fields = stat.rsplit_once(')').context("malformed /proc/PID/stat")?.1;
        for user_or_system in fields.split_whitespace().skip(11).take(2) {
            ticks += user_or_system.parse::<u64>()?;
        }
    }
    Ok(Duration::from_millis(ticks * 1000 / rustix::param::clock_ticks_per_second()))
}

/// Returns a process's CPU usage over the next 20 seconds, as a percentage of one core.
pub(crate) async fn idle_cpu(pid: u32) -> Result<f64> {
    let (period, before) = (Duration::from_secs(20), total_cpu_time(&[pid])?);
    tokio::time::sleep(period).await;
    Ok((total_cpu_time(&[pid])? - before).div_duration_f64(period) * 100.0)
}

/// Returns a memory field of a process, such as `VmRSS`, in bytes.
pub(crate) fn memory(pid: u32, field: &str) -> Result<f64> {
    proc_bytes(&format!("{pid}/status"), field)
}

pub(crate) fn proc_bytes(file: &str, field: &str) -> Result<f64> {
    Ok(proc_field(file, field)?.trim_end_matches(" kB").parse::<f64>()? * 1024.0)
}

pub(crate) fn proc_field(file: &str, field: &str) -> Result<String> {
    let text = fs::read_to_string(format!("/proc/{file}"))?;
    let value = text.lines().find_map(|line| line.strip_prefix(field)?.split_once(':'));
    Ok(value.with_context(|| format!("{field} not found in /proc/{file}"))?.1.trim().into())
}
