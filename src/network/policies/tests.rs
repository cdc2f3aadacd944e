mod core;
mod traffic;
