//! Backup files in directories and S3, and their encryption.
