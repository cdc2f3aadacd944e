mod model;
mod singleton;
mod supervisor;
