mod troubles;
