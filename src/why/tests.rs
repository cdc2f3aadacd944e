mod observed;
mod stuck;
mod troubles;
