mod ages;
