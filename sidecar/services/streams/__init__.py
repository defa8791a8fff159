"""What watches and lease observers share: their delivery and its pace."""
