//! The endless jobs on which the verdicts are tested.

use super::Protocol;

/// The rates are modest, so that many laboratories can run at once.
const LINE_MBPS: u64 = 8;
const NARROW_LINE_MBPS: u64 = 2;
/// A line with this rate and RTT holds almost twice the window of SSH.
const WIDE_LINE_MBPS: u64 = 50;
const WIDE_LINE_RTT_MS: u64 = 600;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Workload {
    pub name: &'static str,
    /// If an end is slowed, `$RATE` is its rate in kB/s, and `$WORK` its time for a request in milliseconds.
    pub command: &'static str,
    pub is_download: bool,
    /// The end that the command slows, as a value of `waits_for`.
    pub slowed: Option<&'static str>,
    pub line_mbps: u64,
}

impl Workload {
    fn slowing(self, end: &'static str) -> Self {
        Self { slowed: Some(end), ..self }
    }

    fn on_narrow_line(self) -> Self {
        Self { line_mbps: NARROW_LINE_MBPS, ..self }
    }
}

fn download(name: &'static str, command: &'static str) -> Workload {
    Workload { name, command, is_download: true, slowed: None, line_mbps: LINE_MBPS }
}

fn upload(name: &'static str, command: &'static str) -> Workload {
    Workload { is_download: false, ..download(name, command) }
}

pub(crate) fn of(protocol: Protocol, rtt_ms: u64) -> Vec<Workload> {
    let mut workloads = at_any_rtt(protocol);
    if protocol == Protocol::Ssh && rtt_ms >= WIDE_LINE_RTT_MS {
        let copy = download("ssh on a wide line", "$SSH $SERVER cat /dev/zero");
        workloads.push(Workload { line_mbps: WIDE_LINE_MBPS, ..copy });
    }
    workloads
}

fn at_any_rtt(protocol: Protocol) -> Vec<Workload> {
    match protocol {
        Protocol::Ssh => vec![
            download("scp", "scp -F ssh_config $SERVER:$FILES/endless copy").on_narrow_line(),
            download("ssh to a slow disk", "$SSH $SERVER cat /dev/zero | pv -qL ${RATE}k").slowing("client"),
            download("rsync --bwlimit", "rsync --bwlimit $RATE $SERVER:$FILES/endless synced").slowing("server"),
            upload("scp -l", "scp -F ssh_config -l $((8 * RATE)) files/endless $SERVER:$FILES/in").slowing("client"),
            upload("sftp -R 4", "echo put files/endless $FILES/in | sftp -F ssh_config -R 4 -B 8192 $SERVER"),
        ],
        Protocol::Http2 => vec![
            download("curl", "curl2 http://$SERVER/endless").on_narrow_line(),
            download("nghttp", "nghttp -n http://$SERVER/endless"),
            download("four requests at once", "h2load -n 1000000 -m 4 http://$SERVER/small"),
            download("nginx limit_rate", "curl2 http://$SERVER/paced/endless?rate=${RATE}k").slowing("server"),
            upload("curl through nginx", "curl2 -T files/endless http://$SERVER/in"),
        ],
        Protocol::Grpc => vec![
            download("gRPC stream", "calls download").on_narrow_line(),
            upload("gRPC stream", "calls upload").on_narrow_line(),
            download("eight gRPC callers", "calls call --callers 8"),
            download("slow gRPC handlers", "calls call --callers 4 --work-ms $WORK").slowing("server"),
        ],
        Protocol::Smb => vec![
            download("smbclient", "smb 'get endless -'").on_narrow_line(),
            upload("smbclient", "smb 'put files/endless in'").on_narrow_line(),
            download("small SMB files", r#"smb "$(yes 'get small copy;' | head -n 3000 | tr -d '\n')""#),
        ],
        Protocol::Postgres => vec![
            download("COPY", "psql -c \"copy (select generate_series(1, 1e8::int), repeat('x', 999)) to stdout\"")
                .on_narrow_line(),
            upload("COPY", "yes $(seq -s, 300) | psql -c 'create temp table t (x text)' -c 'copy t from stdin'")
                .on_narrow_line(),
            download("one query after another", "yes 'select 1;' | psql"),
            download("slow queries", "yes \"select pg_sleep($WORK / 1000.0);\" | psql").slowing("server"),
        ],
    }
}
