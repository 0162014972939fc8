//! Replaces musl's `memcpy` on amd64. That one uses `rep movsq`, which is slow for short or unaligned data such as packets.
//!
//! A compiler would turn the same loop in Rust into a call of `memcpy`. musl's `memmove` enters at `__memcpy_fwd` if the
//! destination lies before the source, so each part is loaded before anything that could overlap it is stored.

std::arch::global_asm!(
    r"
    .globl arctic_copy_forward
    .p2align 4
arctic_copy_forward:
    .if {replaces}
    .globl memcpy, __memcpy_fwd
memcpy:
__memcpy_fwd:
    .endif
    mov rax, rdi
    cmp rdx, 16
    jb .Lbelow_16
    movups xmm4, [rsi + rdx - 16]
    lea r8, [rdi + rdx - 16]
    cmp rdx, 64
    jbe .Lby_16
.Lby_64:
    movups xmm0, [rsi]
    movups xmm1, [rsi + 16]
    movups xmm2, [rsi + 32]
    movups xmm3, [rsi + 48]
    movups [rdi], xmm0
    movups [rdi + 16], xmm1
    movups [rdi + 32], xmm2
    movups [rdi + 48], xmm3
    add rsi, 64
    add rdi, 64
    sub rdx, 64
    cmp rdx, 64
    ja .Lby_64
.Lby_16:
    sub rdx, 16
    jbe .Llast_16
    movups xmm0, [rsi]
    movups [rdi], xmm0
    add rsi, 16
    add rdi, 16
    jmp .Lby_16
.Llast_16:
    movups [r8], xmm4
    ret
.Lbelow_16:
    cmp rdx, 8
    jb .Lby_1
    mov rcx, [rsi]
    mov r8, [rsi + rdx - 8]
    mov [rdi], rcx
    mov [rdi + rdx - 8], r8
    ret
.Lby_1:
    sub rdx, 1
    jb .Lcopied
    movzx ecx, byte ptr [rsi]
    mov [rdi], cl
    inc rsi
    inc rdi
    jmp .Lby_1
.Lcopied:
    ret",
    replaces = const cfg!(target_env = "musl") as u8,
);

#[cfg(test)]
mod tests {
    unsafe extern "C" {
        fn arctic_copy_forward(to: *mut u8, from: *const u8, length: usize) -> *mut u8;
    }

    #[test]
    fn copies_every_length_at_every_overlap_and_touches_nothing_else() {
        let original = Vec::from_iter((0..600).map(|n| (n % 251) as u8));
        for (length, from) in (0..=270).flat_map(|length| (17..100).chain([300]).map(move |from| (length, from))) {
            let (mut copied, mut expected) = (original.clone(), original.clone());
            expected.copy_within(from..from + length, 17);
            let start = copied.as_mut_ptr();
            // SAFETY: both ranges lie within the vector.
            unsafe { assert_eq!(arctic_copy_forward(start.add(17), start.add(from), length), start.add(17)) };
            assert_eq!(copied, expected, "{length} bytes from {from}");
        }
    }
}
