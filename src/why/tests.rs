mod stuck;
mod troubles;
