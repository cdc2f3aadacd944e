mod causes;
mod observed;
mod stuck;
mod troubles;
