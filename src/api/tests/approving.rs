//! Who may become a member: the admission mode, waiting hosts, and the secrecy of the license.
