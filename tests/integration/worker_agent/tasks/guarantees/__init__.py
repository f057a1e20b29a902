"""What the guides promise about tasks, checked only through public interfaces."""
