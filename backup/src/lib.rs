//! The client side of backup, restore and verification.
