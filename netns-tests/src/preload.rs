//! Builds libraries that a program loads through `LD_PRELOAD`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Builds a library with which the kernel seems to lack an nftables expression. It garbles that name in netlink requests.
pub fn without_expression(directory: &Path, expression: &str) -> Result<PathBuf> {
    let attribute_bytes = 4 + expression.len() + 1;
    let text = format!(
        r#"#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

static const char attribute[] = "\{attribute_bytes:o}\0\1\0" "{expression}";

ssize_t sendto(int fd, const void *request, size_t length, int flags, const struct sockaddr *to, socklen_t to_length) {{
    char *bytes = (char *)request;
    for (size_t i = 0; to && to->sa_family == AF_NETLINK && i + sizeof attribute <= length; i += 4)
        if (memcmp(bytes + i, attribute, sizeof attribute) == 0) bytes[i + 4] = '_';
    return syscall(SYS_sendto, fd, request, length, flags, to, to_length);
}}
"#
    );
    compile(directory, &format!("without-{expression}"), &text)
}

pub(crate) fn compile(directory: &Path, name: &str, text: &str) -> Result<PathBuf> {
    let (source, library) = (directory.join(format!("{name}.c")), directory.join(format!("{name}.so")));
    fs::write(&source, text)?;

    let made = Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source).status();
    ensure!(made.context("running cc")?.success(), "cc failed to build {}", library.display());
    Ok(library)
}
